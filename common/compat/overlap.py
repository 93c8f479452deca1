import sys

from .runtime import io_threads

sys.modules[__name__] = io_threads
