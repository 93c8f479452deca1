name: pi3_lowres
workspace: released/13f0513/pi3/run
data:
  weights:
    tartanair: 0.0
    scannet: 1.0
    co3d: 0.0
    wai: 0.0
    vggt_omega: 0.0
    hypersim: 0.0
    sintel: 0.0
    seven_scenes: 0.0
    nrgbd: 0.0
    dtu: 0.0
    eth3d: 0.0
    re10k: 0.0
    folder: 0.0
  tartanair:
    root: data/tiny/pi3
    exclude: null
    test_root: data/tiny/pi3/val
  scannet:
    root: released/data/pi3
    exclude: null
  co3d:
    root: null
    exclude: null
    mask_bg: rand
    metres: false
  wai:
    root: null
    exclude: null
    test_root: null
    scenes: null
    test_scenes: null
    depth: null
    masks: null
    half_pixel: false
    z_far: null
    has_normals: null
    metres: null
  vggt_omega:
    root: null
    exclude: null
    test_root: null
    scenes: null
    test_scenes: null
    masks: null
    frame_window: 80
    z_far: null
    has_normals: false
    metres: false
  hypersim:
    root: null
    exclude: null
  sintel:
    root: null
    exclude: null
    test_root: null
  seven_scenes:
    root: null
    exclude: null
  nrgbd:
    root: null
    exclude: null
    test_root: null
  dtu:
    root: null
    exclude: null
    test_root: null
  eth3d:
    root: null
    exclude: null
    test_root: null
  re10k:
    root: null
  folder:
    root: released/data/pi3
    exclude: null
    test_root: null
    depth_scale: 1000.0
    pose_scale: 1.0
    poses: camera_to_world
    axes: opencv
    half_pixel: false
    camera: null
    z_far: null
    has_normals: true
    metres: null
  image_num_range:
  - 2
  - 2
  resolution:
  - 42
  - 28
  pixel_count_range:
  - 100000
  - 255000
  aspect_ratio_range:
  - 0.5
  - 2.0
  num_resolution: -1
  match_aspect: false
  whole_frame: false
  overlap: false
  still_cameras: false
  empty_views: false
  rough_normals: true
  augment: false
  aug_focal: 0.9
  aug_crop: 16
  check: true
  replay: 0.0
  replay_from: generated
val:
  samples:
    tartanair: 0
    scannet: 0
    co3d: 0
    wai: 0
    vggt_omega: 0
    hypersim: 0
    sintel: 0
    seven_scenes: 0
    nrgbd: 0
    dtu: 0
    eth3d: 0
    re10k: 0
    folder: 1
  image_num: 2
  resolution:
  - 42
  - 28
  drawn: 4
  first: null
  keep: released/data/pi3
  keep_within: 0.05
model:
  network: pi3
  metric_dim: 512
  metric_heads: 8
  conv_widths:
  - 256
  - 128
  - 64
  enc_dim: 16
  enc_depth: 1
  enc_heads: 1
  enc_registers: true
  enc_num_registers: 4
  enc_ffn: mlp
  enc_mlp_ratio: 4.0
  encoder: null
  dec_dim: 16
  dec_depth: 2
  dec_heads: 1
  head_dim: 16
  head_depth: 1
  head_heads: 1
  point_out: 16
  camera_dim: 16
  pos_img_size: 28
  train_conf: false
  use_global_points: false
  matches: false
  rope_base: 100.0
  rope_angles: float32
  num_dec_blk_not_to_checkpoint: 4
  checkpoint_heads: false
num_dec_blk_to_checkpoint: null
conditions:
  plain: 0.5
  depths: 0.3
  rays: 0.5
  poses: 0.2
loss:
  points: 1.0
  normals: 1.0
  translation: 10.0
  rotation: 0.1
  global_points: 1.0
  confidence: 0.05
  rays: 1.0
  depth: 1.0
  given_depth: 1.0
  given_translation: 10.0
  given_rotation: 0.1
  metric: 1.0
conf_target: threshold
sky:
  ckpt: ckpts/segformer.b0.512x512.ade.160k.pth
  normalize: true
load_vggt: false
vggt_path: null
encoder_weights: null
freeze_encoder: false
keep_features: false
conf_freeze: true
conf_init: random
steps: null
epochs: 10
iters_per_epoch: 100
batch_size: 4
accumulation: 1
total_batch_size: null
lr: 0.001
encoder_lr: 0.001
weight_decay: 0.05
betas:
- 0.9
- 0.999
cycle_momentum: true
grad_clip: 1.0
clip_loss: 10.0
amp: 'off'
bf16_gradients: false
checkpointing: true
compile: false
parallel: ddp
checkpoint: latest
auto_resume: true
init: released/13f0513/pi3/first
init_section: auto
init_allow: []
preserve: null
lora: 2
lora_layers:
- '*'
seed: 666
max_steps: 2
overfit: false
patience: 0
workers: 0
log_every: 1
save_every: 2
ckpt_interval: 1
validate_every: 2
vis_every: 0
keep_last: 3
keep_every: 0
max_bad_steps: 20
max_bad_fraction: 1.0
remote_cache: null
remote_cache_gb: 100
deterministic: false
timeout: 600
