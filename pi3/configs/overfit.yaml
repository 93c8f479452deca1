# Overfits a small network to one RGB-D sequence of yours: shows in about three minutes on one core
# whether colour, depth, poses and intrinsics are consistent. It validates on the same sequence.
#   python pi3/train.py --config pi3/configs/overfit.yaml --data my_sequences
#   python pi3/eval.py --checkpoint workspace/pi3_overfit --data my_sequences --width 112
workspace: workspace/pi3_overfit
data:
  weights: {tartanair: 0, scannet: 0, co3d: 0, folder: 1}
  resolution: [112, 84]
  image_num_range: [6, 6]
  augment: false
val:
  samples: {scannet: 0, co3d: 0, folder: 16}
  image_num: 6
  on_training: true
model:
  enc_dim: 96
  enc_depth: 2
  enc_heads: 3
  dec_dim: 96
  dec_depth: 4
  dec_heads: 3
  head_dim: 96
  head_depth: 1
  head_heads: 3
  point_out: 96
  camera_dim: 96
  pos_img_size: 84
load_vggt: false
freeze_encoder: false
epochs: 6
iters_per_epoch: 100
batch_size: 12
lr: 2.0e-3
encoder_lr: 2.0e-3
amp: off
checkpointing: false
workers: 1
save_every: 100
validate_every: 100
vis_every: 100
