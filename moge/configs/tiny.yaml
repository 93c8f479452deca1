# A small MoGe-1 from scratch on generated images: learns on one CPU core in minutes.
# python -m synth moge data/tiny/moge
# python moge/train.py --config moge/configs/tiny.yaml --accumulation 2
data:
  datasets:
    - {name: generated, path: data/tiny/moge, label_type: synthetic}
  image_sizes: [[112, 84]]
  fov_range_relative: [0.6, 1.0]
  image_augmentation: [jittering]
val:
  datasets:
    - {name: generated, path: data/tiny/moge, split: .val.txt, width: 112, height: 84}
model:
  encoder: dinov2_vits14
  encoder_options: {embed_dim: 192, depth: 6, num_heads: 3, img_size: 112}
  intermediate_layers: 2
  dim_proj: 96
  dim_upsample: [64, 32, 32]
  num_res_blocks: 1
  remap_output: exp
  num_tokens_range: [48, 48]
allow_random_backbone: true
loss:
  synthetic:
    global: {function: affine_invariant_global_loss, weight: 1.0, params: {align_resolution: 16}}
    patch_4: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 4, align_resolution: 8, num_patches: 8}}
    normal: {function: normal_loss, weight: 1.0}
    mask_l2: {function: mask_l2_loss, weight: 1.0}
optimizer:
  type: AdamW
  params:
    - {params: {include: ["*"]}, lr: 6.0e-4}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 50, 1) * (0.51 + 0.49 * cos(pi * epoch / steps))"}
steps: 1000
low_resolution_training_steps: 0
batch_size: 8
checkpointing: false
ema_decay: 0.99
workspace: workspace/moge_tiny
workers: 1
log_every: 20
save_every: 100
validate_every: 500
vis_every: 500
num_vis_images: 4
