# Only for runs and commands of earlier versions: see common/options/presets.py.
changed:  # keys of own.yaml that changed in each version, by checkpoint format
  7: [data.match_aspect, data.whole_frame]
  11: [data.overlap, data.still_cameras, data.empty_views, data.rough_normals]
base_until_0_10:  # the section `base` up to version 0.10; `init_section` accepts this name
  data: {resolution: [168, 126], image_num_range: [2, 4], replay: 0.5, match_aspect: false, whole_frame: false}
  val: {image_num: 4, samples: {folder: 12}}
  model: {train_conf: false}
  freeze_encoder: true
  epochs: 6
  iters_per_epoch: 50
  batch_size: 12
  lr: 2.0e-4
  encoder_lr: 5.0e-5
  amp: off
  checkpointing: false
  workers: 1
