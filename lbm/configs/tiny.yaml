# A small tracker on generated clips: learns on two CPU cores in minutes.
# python -m synth lbm data/tiny/lbm
# python lbm/train.py --config lbm/configs/tiny.yaml --accumulation 2
data: {root: data/tiny/lbm/movi_f, frames: 8, points: 24, augment: false}
val: {root: data/tiny/lbm/tapvid_davis.pkl, memory_size: 8}
model:
  input_size: [96, 128]
  embed_dim: 64
  num_layers: 2
  num_neighbors: 4
  top_k_regions: 4
  dropout: 0.0
  memory_size: 6
epochs: 8
batch_size: 1
lr: 1.0e-3
amp: off
workspace: workspace/lbm_tiny
workers: 1
log_every: 10
save_every: 50
validate_every: 200
vis_every: 200
