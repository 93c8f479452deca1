"""The RGB-D frames and public data sets that moge and pi3 share, and the check of their labels."""
