from .nets.transformer import *
