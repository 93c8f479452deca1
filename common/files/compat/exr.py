from .depth import *
