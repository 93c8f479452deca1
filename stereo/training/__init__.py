"""The parts of train.py: compiling, the comparison with SGBM, and earlier runs."""
