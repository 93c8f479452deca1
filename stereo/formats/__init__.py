"""Support for dataset.py and readers.py: file layouts, user data set classes and label checks."""
