"""Scoring: benchmark protocols and the history of a run's validation metrics.

Among the other subpackages, this one imports files/ and options/.
"""
