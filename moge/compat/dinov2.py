from .nets.dinov2 import *
