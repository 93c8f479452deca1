data:
  datasets:
  - name: generated
    path: released/13f0513/stereo/set
  image_sizes:
  - - 96
    - 64
  area_range: null
  aspect_ratio_range: null
  image_augmentation: []
  stereo_augmentation: null
  flip_probability: 0.5
  vertical_flip_probability: 0.5
  erase_scale: 1.0
  resize_to_fit: false
  jitter: mild
  min_valid: 0.001
  check: true
  max_disparity: null
  replay: 0.0
  replay_from: generated
val:
  datasets: []
  pairs: null
  iters: 4
  drawn: 4
  first: null
  keep: auto
  keep_within: 0.05
model:
  vit_size: null
  max_disp: 32
  corr_levels: 1
  corr_radius: 1
  hidden_dims:
  - 16
  - 16
  - 16
  n_gru_layers: 2
  volume_dim: 4
  cnn_dims:
  - 8
  - 8
  - 8
  - 8
  cnn_depths:
  - 1
  - 1
  - 1
  - 1
  legacy_head_attention: false
train_iters: 1
vit_checkpoint: null
cnn_checkpoint: null
allow_random_vit: false
allow_random_cnn: false
loss:
  stereo:
    sequence:
      function: foundation_stereo_loss
      weight: 1.0
      params:
        gamma: 0.9
        init_weight: 10
steps: 1000
batch_size: 1
accumulation: 2
total_batch_size: null
optimizer:
  type: AdamW
  no_decay_1d: true
  params:
  - params:
      include:
      - '*'
    lr: 0.001
    weight_decay: 1.0e-05
lr_scheduler:
  type: LambdaLR
  params:
    lr_lambda: min((epoch + 1) / 20, 1) * max(0.05, min(1, (1000 - epoch) / 400))
freeze_encoder: false
grad_clip: 1.0
bn: train
ema: false
ema_decay: 0.98
ema_warmup: false
amp: 'off'
amp_dtype: null
bf16_gradients: false
checkpointing: false
compile: false
workspace: released/13f0513/stereo/run
checkpoint: latest
init: null
init_section: auto
init_allow: []
init_strict: true
lora: null
lora_layers:
- '*'
seed: 0
max_steps: 2
max_steps_per_run: null
overfit: false
patience: 0
workers: 0
log_every: 1
save_every: 2
validate_every: 200
vis_every: 0
num_vis_images: 2
keep_last: 3
keep_every: 0
max_bad_steps: 20
max_bad_fraction: 1.0
remote_cache: null
remote_cache_gb: 100
deterministic: false
timeout: 600
