"""Data for dataset.py and readers.py: file layouts, a user's own class, and the check of labels."""
