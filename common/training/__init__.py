"""Helpers for a training run: compiling, replay, and the checks and lines for its log.
It may import every other subfolder except sets/.
"""
