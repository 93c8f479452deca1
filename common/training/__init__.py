"""Helpers for a training run: torch.compile, replay data, consistency checks and log lines.
It may import every other subfolder of common/ except sets/.
"""
