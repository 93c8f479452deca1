from .nets.depth_anything import *
