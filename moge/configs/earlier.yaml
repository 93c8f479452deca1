# Only for runs and commands of earlier versions: see common/options/presets.py.
changed:  # keys of own.yaml that changed in each version, by checkpoint format
  7: [base.loss, base.optimizer, data.match_aspect, data.whole_frame]
  11: [data.rough_normals, data.replay_label_type]
