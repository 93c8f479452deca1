# The included network `base`: a MoGe-2 with a decoder of 0.3 M parameters on DINOv2 ViT-S. See base.sh for the full procedure.
data:
  datasets:
    - {name: rooms, path: data/base/rooms, index: .train.txt, label_type: synthetic, weight: 9.0}
    - {name: toys, path: data/base/toys, index: .train.txt, label_type: synthetic, weight: 1.0}
  image_sizes: [[160, 120]]
  fov_range_relative: [0.7, 1.0]
  image_augmentation: [jittering, jpeg_loss, blurring]
  samples: 1000
val:
  datasets:
    - {name: rooms, path: data/base/rooms, split: .val.txt, width: 224, height: 168}
  images: 24
model:
  encoder:
    backbone: dinov2_vits14
    intermediate_layers: [5, 8, 11]
    dim_out: 96
    encoder_options: {trained_blocks: 0}
  neck:
    dim_in: [98, 2, 2]
    dim_res_blocks: [96, 64, 32]
    dim_out: null
    num_res_blocks: [0, 1, 1]
    res_block_in_norm: none
    res_block_hidden_norm: none
    resamplers: conv_transpose
  points_head:
    dim_in: [96, 64, 32]
    dim_res_blocks: [8, 8, 32]
    dim_out: [null, null, 3]
    num_res_blocks: 0
    resamplers: nearest
  mask_head:
    dim_in: [96, 64, 32]
    dim_res_blocks: [8, 8, 8]
    dim_out: [null, null, 1]
    num_res_blocks: 0
    resamplers: nearest
  remap_output: exp
  num_tokens_range: [192, 192]
backbone_weights: facebook/dinov2-small  # from Hugging Face, 88 MB
loss:
  synthetic:
    global: {function: affine_invariant_global_loss, weight: 1.0, params: {align_resolution: 12}}
    mask: {function: mask_bce_loss, weight: 0.1}
optimizer:
  type: AdamW
  params:
    - {params: {include: ["*"]}, lr: 1.0e-3, weight_decay: 0.01}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 50, 1) * (0.51 + 0.49 * cos(pi * epoch / steps))"}
preserve: []                       # its stages train every output on every image
steps: 800
low_resolution_training_steps: 800
batch_size: 8
checkpointing: features
ema_decay: 0.99
ema_warmup: false
workspace: workspace/moge_base
workers: 0
log_every: 20
save_every: 100
validate_every: 400
