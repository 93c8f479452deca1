"""Training data that is cut out of photos; see __main__.py."""
