# Only for runs and commands of earlier versions: see common/options/presets.py.
changed:  # the keys of own.yaml that each version has changed, by its checkpoint format
  7: [base.loss, base.optimizer, data.match_aspect, data.whole_frame]
