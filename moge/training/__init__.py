"""The parts of train.py: compiling, configs, the rules for missing labels, and earlier runs."""
