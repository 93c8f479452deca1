# Only for runs and commands of earlier versions: see common/options/presets.py.
changed:  # keys of own.yaml that changed in each version, by checkpoint format
  7: []
  8: [small.val.iters, small.train_iters, base.val.iters, base.train_iters]
base_until_0_10:  # the section `base` up to version 0.10; `init_section` accepts this name
  data: {image_sizes: [[128, 96]], image_augmentation: [jittering, flipping], jitter: mild, replay: 0.5}
  val: {iters: 8}
  train_iters: 3
  optimizer:
    type: AdamW
    no_decay_1d: true
    params:
      - {params: {include: ["*"]}, lr: 2.0e-4, weight_decay: 0.0}
  steps: 300
  amp: off
  checkpointing: false
  workers: 1
  save_every: 100
  validate_every: 50
