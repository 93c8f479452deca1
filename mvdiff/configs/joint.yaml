# Stage 2, joint: normals and colours of every object; starts from stage 1 and trains only the new cross-domain attention.
# The training command is under "Reproduce the paper" in mvdiff/README.md.
init: workspace/mvdiff_image/checkpoint/latest.pt  # its last step; the folder alone would mean its best one
data: {pred_type: joint}
model: {cd_attention_mid: true}
trainable_modules: [joint_mid]
steps: 20000
batch_size: 32
accumulation: 2
lr: 5.0e-5
validate_every: 1000
workspace: workspace/mvdiff_joint
