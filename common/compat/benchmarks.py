import sys

from .scoring import benchmarks

sys.modules[__name__] = benchmarks
