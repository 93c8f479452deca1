# A small network on generated objects, 64 x 64, no downloaded weights: learns on a CPU in minutes. A single joint stage.
# python -m synth mvdiff data/tiny/mvdiff
# python mvdiff/train.py --config mvdiff/configs/tiny.yaml
# These commands run both stages instead, and then test the set-up on noise:
#   python mvdiff/train.py --config mvdiff/configs/tiny.yaml --data.pred_type mix --model.cd_attention_mid false --workspace workspace/mvdiff_tiny_1
#   python mvdiff/train.py --config mvdiff/configs/tiny.yaml --init workspace/mvdiff_tiny_1 --from_scratch false --trainable_modules joint_mid --lr 5e-3 --workspace workspace/mvdiff_tiny_2
#   python mvdiff/train.py --config mvdiff/configs/variation.yaml --debug --init variations --model.num_views 2
init: mvdiff/tiny                    # a small trained autoencoder, a random image encoder: see synth/tiny_parts.py
from_scratch: true
data:
  root: data/tiny/mvdiff
  max_objects: 4                     # few enough to overfit
  pred_type: joint
  resolution: 64
  background: white
val:
  objects: 2                         # held out from training
  train_objects: 4
  steps: 20
  guidance: [1.0]
  first: true                        # validate before training too
model: {cd_attention_mid: true}
noise: {timestep_sharing: object}
prediction_type: v_prediction        # converges in far fewer steps than noise prediction
steps: 300
batch_size: 2
accumulation: 1
lr: 1.0e-3
camera_lr: 1.0
lr_scheduler: cosine
warmup_steps: 30
ema_decay: 0.98
amp: off
checkpointing: false
workspace: workspace/mvdiff_tiny
workers: 1
log_every: 10
save_every: 100
validate_every: 150
