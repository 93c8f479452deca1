"""Support for dataset.py: the latent cache, user data set classes and label checks."""
