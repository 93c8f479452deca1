from ..sets.co3d import *
