# The included tracker `base`: the small one, trained further on clips made of real images. See base.sh for the full procedure.
init: small
data: {root: data/base/clips, frames: 6, points: 128, augment: true, aug_scale: 0.4, replay: 0.2}
val: {root: null, keep: "off", first: false, memory_size: 8}
model:
  input_size: [320, 416]
  embed_dim: 64
  num_layers: 2
  num_heads: 2
  num_neighbors: 4
  top_k_regions: 2
  dropout: 0.0
  memory_size: 6
  visibility_threshold: 0.5
  spatial_penalty: 100
train_visibility: true
epochs: 5
batch_size: 2
lr: 4.0e-4
amp: off
workspace: workspace/lbm_base
workers: 0
log_every: 20
save_every: 100
validate_every: 0
vis_every: 0
