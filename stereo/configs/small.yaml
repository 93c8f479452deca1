# The included small network, stereo/small.safetensors: 2.0 M parameters.
# python stereo/tools/data.py textures data/small/textures --pairs 300
# python -m synth stereo data/small/stereo --scenes 1000 --near 0.06 0.3 --val_scenes 24
# python stereo/train.py --config stereo/configs/tiny.yaml --model.max_disp 64 --data.datasets.0.path data/small/textures --data.image_augmentation [] --val.datasets [] --train_iters 1 --loss.stereo.sequence.params.init_weight 30 --max_steps 600 --workspace workspace/stereo_textures
# python stereo/train.py --config stereo/configs/small.yaml --init workspace/stereo_textures
# python -c "from common.weights import write_small; write_small('workspace/stereo_small', 'stereo/small.safetensors', inference={'iters': 1})"
data:
  datasets:
    - {name: generated, path: data/small/stereo/train}
  image_sizes: [[128, 96]]
  image_augmentation: [jittering, flipping, vertical_flipping, disparity_stretching]
  jitter: mild
val:
  datasets:
    - {name: generated, path: data/small/stereo/val}
  iters: 8
model:
  vit_size: null
  max_disp: 64
  hidden_dims: [32, 32, 32]
  n_gru_layers: 2
  volume_dim: 8
  cnn_dims: [24, 32, 40, 48]
  cnn_depths: [2, 2, 2, 1]
train_iters: 3
loss:
  stereo:
    sequence: {function: foundation_stereo_loss, weight: 1.0, params: {gamma: 0.9, init_weight: 5}}
steps: 3500
batch_size: 2
optimizer:
  type: AdamW
  no_decay_1d: true
  params:
    - {params: {include: ["*"]}, lr: 1.0e-3, weight_decay: 1.0e-5}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 50, 1) * max(0.01, 1 - epoch / steps)"}
bn: train
ema_decay: 0.995
ema_warmup: false
amp: off
checkpointing: false
workspace: workspace/stereo_small
workers: 0
log_every: 20
save_every: 100
validate_every: 1000
vis_every: 0
