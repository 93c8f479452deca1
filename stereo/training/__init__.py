"""Helpers for train.py: compilation, the comparison with SGBM, and resuming old runs."""
