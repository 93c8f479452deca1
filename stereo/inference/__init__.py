"""The files that infer.py writes: results and pseudo-labels."""
