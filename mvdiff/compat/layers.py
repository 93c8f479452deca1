from .nets.blocks import *
