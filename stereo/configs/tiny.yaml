# A network of 1.9 M parameters, without the monocular branch, on generated pairs: learns on a CPU.
# python -m synth stereo data/tiny/stereo
# python stereo/train.py --config stereo/configs/tiny.yaml --accumulation 2
# Without any pretrained weights, the network does not learn from scenes at first. Train it on random textures, then on scenes:
#   python stereo/tools/data.py textures data/textures
#   python -m synth stereo data/stereo_200 --scenes 200
#   python stereo/train.py --config stereo/configs/tiny.yaml --data data/textures --val data/tiny/stereo --data.image_augmentation [] --train_iters 1 --loss.stereo.sequence.params.init_weight 30 --max_steps 600 --workspace workspace/stereo_textures
#   python stereo/train.py --config stereo/configs/tiny.yaml --data.datasets '[{"path":"data/stereo_200/train","weight":3},{"path":"data/textures","weight":1}]' --init workspace/stereo_textures --bn train --workspace workspace/stereo_scratch
data:
  datasets:
    - {name: generated, path: data/tiny/stereo/train}
  image_sizes: [[96, 64]]
  image_augmentation: [jittering]
  jitter: mild
val:
  datasets:
    - {name: generated, path: data/tiny/stereo/val}
  iters: 4
model:
  vit_size: null
  max_disp: 32
  hidden_dims: [32, 32, 32]
  n_gru_layers: 2
  volume_dim: 8
  cnn_dims: [24, 32, 40, 48]
  cnn_depths: [2, 2, 2, 1]
train_iters: 2
loss:
  stereo:  # from scratch, the cost volume must be learned first, so its loss weight differs from the paper's 1
    sequence: {function: foundation_stereo_loss, weight: 1.0, params: {gamma: 0.9, init_weight: 10}}
steps: 1000
optimizer:
  type: AdamW
  no_decay_1d: true
  params:
    - {params: {include: ["*"]}, lr: 1.0e-3, weight_decay: 1.0e-5}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 20, 1) * max(0.05, min(1, (1000 - epoch) / 400))"}
bn: train
ema_decay: 0.98
amp: off
checkpointing: false
workspace: workspace/stereo_tiny
workers: 1
log_every: 10
save_every: 100
validate_every: 200
vis_every: 500
num_vis_images: 2
