"""Helpers for train.py: data sets, validation and compilation."""
