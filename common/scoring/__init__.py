"""Scoring: benchmark protocols and the history of a run's validation metrics.

The only other subpackages that it imports are files/ and options/.
"""
