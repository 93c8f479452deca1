from .files.depth import *
