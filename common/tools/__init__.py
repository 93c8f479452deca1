"""What the scripts of the five folders share, except train.py, which never imports it."""
