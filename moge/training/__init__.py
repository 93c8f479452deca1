"""Helpers for train.py: compilation, configs, handling missing labels, and resuming old runs."""
