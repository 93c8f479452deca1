from .nets.heads import *
