# Fine-tuning on your own objects: meshes with normals, or turntable images (colours only). See docs/fine-tuning.md.
# For the commands, from data preparation to export, see "Fine-tune" in mvdiff/README.md.
# To try it without a GPU, start from the included model `small`: --init small
data: {root: data/own, pred_type: joint}
val: {objects: 2, train_objects: 2, first: true}    # the last objects are held out, along with all other poses of their meshes
model: {cd_attention_mid: true}
steps: 2000
patience: 6
batch_size: 2
accumulation: 4
lr: 2.0e-5
warmup_steps: null
ema_decay: 0.999
workspace: workspace/mvdiff_own
workers: 2
save_every: 500
validate_every: 250
with_lora: {lr: 2.0e-4}                # values that apply only with --lora. LoRA adapters start at zero, and need a higher learning rate
small: &small                          # values that apply only with `--init small`, or with weights trained from it; needs no GPU
  data: {resolution: 64, background: white, replay: 0.5}
  val: {train_objects: 0, steps: 5, guidance: [1.0]}
  noise: {timestep_sharing: object}
  steps: 800
  batch_size: 4
  accumulation: 1
  lr: 1.0e-3
  lr_scheduler: cosine
  camera_lr: 1.0
  amp: off
  checkpointing: false
  workers: 1
  validate_every: 100
  with_lora: {lr: 1.0e-3}
base:                                  # values that apply only with `--init base`, or with weights trained from it
  <<: *small
  val: {train_objects: 0, steps: 1, guidance: [1.0]}
  noise: {timestep_sharing: object, one_step: true}
