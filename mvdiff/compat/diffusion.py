from .nets.diffusion import *
