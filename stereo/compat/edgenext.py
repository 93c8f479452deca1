from .nets.edgenext import *
