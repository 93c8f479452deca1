# Fine-tuning on your own rectified pairs: see docs/fine-tuning.md.
# For the commands, from data preparation to export, see "Fine-tune" in stereo/README.md.
# A data set class of your own: --data my_data.py:Train --val my_data.py:HeldOut
# To try it without a GPU, start from an included model: --init small or --init base
data:
  datasets:
    - {name: own, path: data/own/train}  # if `tools/data.py check` suggests a disparity encoding, add it here, as in codec: div:4
  image_sizes: [[640, 320]]
  image_augmentation: [disparity_stretching, jittering, eraser, misalignment]
val:
  datasets:
    - {name: own, path: null}            # null: the `val` folder next to the training folder, if it exists
  pairs: 50
steps: 2000
patience: 6
optimizer:
  type: AdamW
  no_decay_1d: true
  params:
    - {params: {include: ["*"]}, lr: 2.0e-5, weight_decay: 0.0}
lr_scheduler:                            # warm-up over 5 % of the steps, then cosine decay to 1 % of the peak
  type: LambdaLR
  params: {lr_lambda: "min(1, (epoch + 1) / (0.05 * steps)) * (0.505 + 0.495 * cos(pi * epoch / steps))"}
batch_size: 2
workspace: workspace/stereo_own
log_every: 20
save_every: 500
validate_every: 100
vis_every: 0
with_lora: {lr: 2.0e-4}                  # values that apply only with --lora. LoRA adapters start at zero, and need a higher learning rate
small: &small                            # values that apply only with `--init small`, or with weights trained from it; needs no GPU
  data: {image_sizes: [[128, 96]], image_augmentation: [jittering, flipping], jitter: mild, replay: 0.5}
  val: {iters: 1}                        # the included models gain nothing from more GRU iterations
  train_iters: 1
  optimizer:
    type: AdamW
    no_decay_1d: true
    params:
      - {params: {include: ["*"]}, lr: 2.0e-4, weight_decay: 0.0}
  with_lora: {lr: 1.0e-3}
  steps: 300
  amp: off
  checkpointing: false
  workers: 1
  save_every: 100
  validate_every: 50
base:                                    # values that apply only with `--init base`, or with weights trained from it. The crops are wide,
                                         # so that most matches lie inside them
  <<: *small
  data: {image_sizes: [[320, 64]], image_augmentation: [jittering, flipping], jitter: mild, replay: 0.2}
  batch_size: 1
  validate_every: 100
