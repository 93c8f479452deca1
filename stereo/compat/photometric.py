from .augment import *
