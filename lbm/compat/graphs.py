import sys

from .training import cuda_graphs

sys.modules[__name__] = cuda_graphs
