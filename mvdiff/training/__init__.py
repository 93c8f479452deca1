"""The parts of train.py: compiling, and the noise of a training step."""
