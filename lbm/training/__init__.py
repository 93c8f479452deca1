"""The parts of train.py: compiling, CUDA graphs, the rule for visibility, and earlier runs."""
