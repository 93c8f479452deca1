# The included small network, moge/small.safetensors: a small MoGe-1.
# python -m synth moge data/small/moge --scenes 4000 --val_scenes 24
# python moge/train.py --config moge/configs/small.yaml
# python -c "from common.weights import write_small; write_small('workspace/moge_small', 'moge/small.safetensors')"
data:
  datasets:
    - {name: generated, path: data/small/moge, index: .train.txt, label_type: synthetic}
  image_sizes: [[112, 84]]
  fov_range_relative: [0.6, 1.0]
  image_augmentation: [jittering]
val:
  datasets:
    - {name: generated, path: data/small/moge, split: .val.txt, width: 112, height: 84}
model:
  encoder: dinov2_vits14
  encoder_options: {embed_dim: 144, depth: 6, num_heads: 3, img_size: 112}
  intermediate_layers: 2
  dim_proj: 64
  dim_upsample: [64, 32]
  last_conv_channels: 16
  num_res_blocks: 1
  remap_output: exp
  num_tokens_range: [48, 48]
allow_random_backbone: true
loss:
  synthetic:
    global: {function: affine_invariant_global_loss, weight: 1.0, params: {align_resolution: 16}}
    mask_l2: {function: mask_l2_loss, weight: 0.3}
optimizer:
  type: AdamW
  params:
    - {params: {include: ["*"]}, lr: 1.0e-3}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 200, 1) * (0.51 + 0.49 * cos(pi * epoch / steps))"}
steps: 9000
low_resolution_training_steps: 0
batch_size: 8
checkpointing: false
ema_decay: 0.998
ema_warmup: false
workspace: workspace/moge_small
workers: 0
log_every: 50
save_every: 500
validate_every: 1500
