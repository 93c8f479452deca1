# The published recipe is default.yaml, which holds without any --config. This is its former name.
steps: 200000
