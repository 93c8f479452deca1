"""The parts of `make gpu`, see bench/gpu.py. Each runs in a process of its own."""
