from ..sets.scenes import *
