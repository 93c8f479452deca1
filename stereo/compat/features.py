from .nets.features import *
