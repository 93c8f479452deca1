"""Helpers for a training run: compiling, replay, and the checks and tables at its start.
It may import every other subfolder except sets/.
"""
