# The included network `base`: the small one, trained further on surfaces from real images. See base.sh for the full procedure.
data:
  datasets:
    - {name: collage, path: data/base/collage, weight: 2}
    - {name: rooms, path: data/base/pairs/train, weight: 1}
  image_sizes: [[256, 128]]
  image_augmentation: [jittering, flipping, vertical_flipping, disparity_stretching, right_perturbation]
  jitter: mild
val:
  datasets:
    - {name: rooms, path: data/base/pairs/val}
  iters: 8
  keep: "off"                        # forgetting the generated scenes does not matter here
  first: false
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
steps: 2000
batch_size: 2
optimizer:
  type: AdamW
  no_decay_1d: true
  params:
    - {params: {include: ["*"]}, lr: 3.0e-4, weight_decay: 1.0e-5}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 20, 1) * max(0.01, min(1, 3 * (1 - epoch / steps)))"}
bn: train
amp: off
checkpointing: false
workspace: workspace/stereo_base
workers: 0
log_every: 20
save_every: 20
validate_every: 500
vis_every: 0
