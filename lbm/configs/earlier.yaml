# Only for runs and commands of earlier versions: see common/options/presets.py.
changed:  # keys of own.yaml that changed in each version, by checkpoint format
  7: [data.whole_frame, data.late_points]
  11: [data.stretch_above]
base_until_0_10:  # the section `base` up to version 0.10; `init_section` accepts this name
  data: {frames: 6, points: 128, aug_scale: 0.5, replay: 0.5, whole_frame: false, late_points: false}
  val: {memory_size: 8}
  lr: 3.0e-4
  amp: off
  workers: 1
  validate_every: 50
