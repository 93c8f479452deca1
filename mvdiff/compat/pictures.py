from .augment import *
from .infer import grid
from .readers import fit_square
