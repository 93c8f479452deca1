"""The machine and the process: platform, GPU, memory, threads, errors and timeouts.
Imports nothing else of common/.
"""
