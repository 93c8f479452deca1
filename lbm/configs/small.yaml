# The included small tracker, lbm/small.safetensors: 0.9 M parameters.
# python -m synth lbm data/small/lbm --scenes 600 --val_scenes 12
# python lbm/train.py --config lbm/configs/small.yaml
# python lbm/train.py --config lbm/configs/small.yaml --init workspace/lbm_small --lr 5e-4 --epochs 4 --workspace workspace/lbm_small_2
# python -c "from common.weights import write_small; write_small('workspace/lbm_small_2', 'lbm/small.safetensors')"
data: {root: data/small/lbm/movi_f, frames: 6, points: 128, augment: true, aug_scale: 0.25}
val: {root: data/small/lbm/tapvid_davis.pkl, memory_size: 8}
model:
  input_size: [192, 256]   # twice the size of the generated clips, so a 4-pixel cell covers 2 of their pixels
  embed_dim: 64
  num_layers: 2
  num_heads: 2
  num_neighbors: 4
  top_k_regions: 2
  dropout: 0.0
  memory_size: 6
  visibility_threshold: 0.5  # at 0.8, the memory stays empty until the model is that confident
epochs: 13
batch_size: 2
lr: 1.0e-3
amp: off
workspace: workspace/lbm_small
workers: 0
log_every: 20
save_every: 100
validate_every: 400
vis_every: 0
