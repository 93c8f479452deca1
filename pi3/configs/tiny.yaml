# A small network from scratch on generated scenes: learns on two CPU cores in minutes.
# python -m synth pi3 data/tiny/pi3
# python pi3/train.py --config pi3/configs/tiny.yaml --accumulation 2
workspace: workspace/pi3_tiny
data:
  weights: {tartanair: 1, scannet: 0, co3d: 0}
  tartanair: {root: data/tiny/pi3, test_root: data/tiny/pi3/val}
  resolution: [112, 84]
  image_num_range: [2, 4]
val:
  samples: {tartanair: 8, scannet: 0, co3d: 0}
  image_num: 4
model:
  enc_dim: 96
  enc_depth: 2
  enc_heads: 3
  dec_dim: 96
  dec_depth: 6
  dec_heads: 3
  head_dim: 96
  head_depth: 1
  head_heads: 3
  point_out: 96
  camera_dim: 96
  pos_img_size: 84
load_vggt: false
freeze_encoder: false
epochs: 10
iters_per_epoch: 100
batch_size: 8
lr: 1.0e-3
encoder_lr: 1.0e-3
amp: off
workers: 1
save_every: 100
validate_every: 500
vis_every: 100
