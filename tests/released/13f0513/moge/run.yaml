data:
  datasets:
  - name: generated
    path: released/data/moge
    label_type: synthetic
  aspect_ratio_range:
  - 0.5
  - 2.0
  area_range:
  - 250000
  - 1000000
  image_sizes:
  - - 42
    - 28
  match_aspect: false
  clamp_max_depth: 1000.0
  center_augmentation: 0.5
  whole_frame: false
  fov_range_absolute:
  - 1.0
  - 179.0
  fov_range_relative:
  - 1.0
  - 1.0
  roll: 0.0
  image_augmentation: []
  interpolation: lanczos
  rough_normals: true
  samples: null
  check: true
  replay: 0.0
  replay_from: generated
  replay_label_type: synthetic
val:
  datasets:
  - path: released/data/moge
    width: 42
    height: 28
  images: null
  drawn: 4
  first: null
  keep: 'off'
  keep_within: 0.05
model_version: null
model:
  encoder: dinov2_vits14
  encoder_options:
    embed_dim: 16
    depth: 2
    num_heads: 2
    img_size: 28
  dim_proj: 32
  intermediate_layers: 2
  dim_upsample:
  - 32
  num_res_blocks: 1
  remap_output: exp
  num_tokens_range:
  - 6
  - 6
backbone_weights: null
allow_random_backbone: true
loss:
  synthetic:
    global:
      function: affine_invariant_global_loss
      weight: 1.0
      params:
        align_resolution: 16
  invalid: {}
optimizer:
  type: AdamW
  params:
  - params:
      include:
      - '*'
    lr: 0.01
lr_scheduler:
  type: LambdaLR
  params:
    lr_lambda: min((epoch + 1) / 50, 1) * (0.51 + 0.49 * cos(pi * epoch / steps))
steps: 1000
low_resolution_training_steps: 0
batch_size: 2
accumulation: 1
total_batch_size: null
freeze_encoder: null
grad_clip: 1.0
amp: 'off'
allow_tf32: true
bf16_gradients: false
checkpointing: 'off'
compile: false
ema: true
ema_decay: 0.99
ema_warmup: false
workspace: released/13f0513/moge/run
checkpoint: latest
init: released/13f0513/moge/first
init_section: auto
init_allow: []
preserve: null
lora: null
lora_layers:
- '*'
seed: 0
max_steps: 2
overfit: false
patience: 0
workers: 0
log_every: 1
save_every: 2
validate_every: 2
vis_every: 0
num_vis_images: 4
keep_last: 3
keep_every: 0
max_bad_steps: 20
max_bad_fraction: 1.0
remote_cache: null
remote_cache_gb: 100
deterministic: false
timeout: 600
