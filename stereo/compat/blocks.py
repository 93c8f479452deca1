from .nets.layers import *
from .nets.recompute import *
