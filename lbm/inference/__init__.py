"""What infer.py and eval.py need: their inputs, post-processing, and the files they write."""
