# The included small UNet, mvdiff/small.safetensors: 1.6 M parameters, with the other components from mvdiff/tiny.
# python -m synth mvdiff data/small/mvdiff --scenes 1500 --size 64x64
# python mvdiff/tools/data.py cache data/small/latents --config mvdiff/configs/small.yaml
# python mvdiff/train.py --config mvdiff/configs/small.yaml --data.cache data/small/latents
# python -c "from common.weights import write_small; write_small('workspace/mvdiff_small', 'mvdiff/small.safetensors')"
init: mvdiff/tiny
from_scratch: true
data:
  root: data/small/mvdiff
  pred_type: joint
  resolution: 64
  background: white
val:
  objects: 8
  train_objects: 0
  steps: 5
  guidance: [1.0]
model: {cd_attention_mid: true, block_out_channels: [32, 64, 64]}
noise: {timestep_sharing: object}
prediction_type: v_prediction
steps: 2600
batch_size: 4
accumulation: 1
lr: 1.0e-3
camera_lr: 1.0
lr_scheduler: cosine
warmup_steps: 50
ema_decay: 0.998
amp: off
checkpointing: false
workspace: workspace/mvdiff_small
workers: 0
log_every: 50
save_every: 250
validate_every: 650
