from .formats.hdf5 import *
