import sys

from .formats import hdf5

sys.modules[__name__] = hdf5
