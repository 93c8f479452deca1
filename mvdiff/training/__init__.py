"""Helpers for train.py: data sets, training noise, compilation, and the folder pipeline/."""
