# Only for runs and commands of earlier versions: see common/options/presets.py.
changed:  # keys of own.yaml that changed in each version, by checkpoint format
  8: [small.val.steps]
