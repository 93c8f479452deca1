"""Helpers for train.py: compilation, training noise, final evaluation, and resuming runs."""
