"""Helpers for train.py: compilation, configs and missing labels."""
