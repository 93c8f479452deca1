"""Data for dataset.py: the cache of latents, a user's own class, and the check of labels."""
