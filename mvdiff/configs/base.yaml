# The included UNet `base`: 4.6 M parameters, with the other components in mvdiff/base. See base.sh for the full procedure.
init: mvdiff/base
from_scratch: true
data:
  root: data/base/mvdiff
  pred_type: joint
  resolution: 64
  background: white
val:
  objects: 16
  train_objects: 0
  steps: 10
  guidance: [1.0]
model: {cd_attention_mid: true, block_out_channels: [64, 128]}
noise: {timestep_sharing: object, drop_conditions: false}
prediction_type: v_prediction
steps: 8000
batch_size: 4
accumulation: 1
lr: 8.0e-4
camera_lr: 1.0
lr_scheduler: cosine
warmup_steps: 100
ema_decay: 0.998
amp: off
checkpointing: false
workspace: workspace/mvdiff_base
workers: 0
log_every: 50
save_every: 250
validate_every: 1000
