"""Input reading, post-processing and output files for infer.py and eval.py."""
