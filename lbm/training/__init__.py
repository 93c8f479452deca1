"""Helpers for train.py: its data sets, validation, compilation and CUDA graphs."""
