"""Helpers for train.py: compilation, Pi3X's loss, missing labels, and resuming old runs."""
