# The included network `base`: a decoder of 1.5 M parameters on DINOv2 ViT-S. See base.sh for the full procedure.
workspace: workspace/pi3_base
data:
  weights: {tartanair: 0, scannet: 0, co3d: 0, folder: 1}
  folder: {root: data/base/sequences}
  replay: 0.6
  replay_from: data/base/walks
  resolution: [168, 126]
  image_num_range: [2, 4]
  augment: false
val:
  samples: {tartanair: 0, scannet: 0, co3d: 0, folder: 12}
  image_num: 4
  keep: "off"
  first: false
model:
  enc_dim: 384
  enc_depth: 12
  enc_heads: 6
  enc_registers: false
  dec_dim: 128
  dec_depth: 4
  dec_heads: 4
  head_dim: 128
  head_depth: 1
  head_heads: 4
  point_out: 128
  camera_dim: 128
  matches: true
load_vggt: false
encoder_weights: facebook/dinov2-small
freeze_encoder: true
keep_features: true
loss: {rotation: 1.0, translation: 50.0}
epochs: 50
iters_per_epoch: 100
batch_size: 12
lr: 1.0e-3
amp: off
checkpointing: false
workers: 0
log_every: 20
save_every: 100
validate_every: 1000
vis_every: 0
