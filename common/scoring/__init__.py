"""Scores: benchmark protocols, and the history of a run's validations.
Of the other subfolders, it imports files/ and options/.
"""
