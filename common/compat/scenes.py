from .sets.scenes import *
