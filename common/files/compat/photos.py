from ..sets.collage import *
