# A small Pi3X from scratch on generated scenes: extra camera and depth inputs improve it, see docs/results.md.
# python -m synth pi3 data/small/pi3 --scenes 199 --val_scenes 64 --size 120x160
# python pi3/train.py --config pi3/configs/tiny_x.yaml
# python pi3/eval.py --checkpoint workspace/pi3x_tiny:1200 --kind tartanair --data data/small/pi3/val --metrics pose depth trajectory
#     --align median --views 3 --max_frames 3 --conditions poses
workspace: workspace/pi3x_tiny
data:
  weights: {tartanair: 1, scannet: 0, co3d: 0}
  tartanair: {root: data/small/pi3, test_root: data/small/pi3/val}
  resolution: [84, 56]
  image_num_range: [3, 3]
val:
  samples: {tartanair: 48, scannet: 0, co3d: 0}
  image_num: 3
model:
  network: pi3x
  metric_dim: 96
  metric_heads: 3
  conv_widths: [32, 16, 16]
  train_conf: true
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
  matches: true
conditions: {plain: 0.5, depths: 0.5, rays: 0.5, poses: 0.6}
conf_freeze: false
sky: {ckpt: null}
load_vggt: false
freeze_encoder: false
epochs: 12
iters_per_epoch: 100
batch_size: 12
lr: 1.0e-3
encoder_lr: 1.0e-3
amp: off
checkpointing: false
workers: 0
log_every: 50
save_every: 200
keep_last: 0
validate_every: 200
vis_every: 0
