from .nets.msda_triton import *
