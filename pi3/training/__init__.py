"""The parts of train.py: compiling, Pi3X's loss, rules for missing labels, and earlier runs."""
