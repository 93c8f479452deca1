# Stage 1, one domain at a time: colours or normals per object, no cross-domain attention; the whole UNet is trained.
# The training command is under "Reproduce the paper" in mvdiff/README.md.
data: {pred_type: mix}
model: {cd_attention_mid: false}
trainable_modules: []
steps: 30000
batch_size: 32
accumulation: 2
lr: 1.0e-4
camera_lr: 10.0
validate_every: 1250
workspace: workspace/mvdiff_image
