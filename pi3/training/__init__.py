"""Helpers for train.py: compilation, Pi3X's loss and missing labels."""
