# A single joint stage from image-variation weights, with a time step for every view, both
# conditions dropped together, a sampled latent of the input image.
# torchrun --nproc_per_node 4 mvdiff/train.py --config mvdiff/configs/variation.yaml --data DATA --init variations
data: {pred_type: joint, background: white}
val: {train_objects: 0, steps: 20, guidance: [1.0], eta: 0.0}
model: {cd_attention_mid: true}
noise:
  timestep_sharing: row
  cond_latent: sample
  drop_rate: 0.1                     # p_uncond
  drop_rule: both
  drop_type: drop_as_a_whole         # drop_independent also works, but the sampler drops the image for all views together
loss: {snr_gamma: null}
steps: 200
batch_size: 2
accumulation: 2
lr: 1.0e-4
camera_lr: 1.0
lr_scheduler: constant
ema: false
allow_tf32: false
checkpointing: false
workspace: workspace/mvdiff_variation
workers: 2
save_every: 150
validate_every: 100
