from .nets.deform_attn import *
