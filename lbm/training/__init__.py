"""Helpers for train.py: compilation, CUDA graphs, visibility training, and resuming old runs."""
