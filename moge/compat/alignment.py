from .nets.alignment import *
