# The published recipe is default.yaml, which applies without any --config. This file keeps its former name working.
steps: 200000
