from ..sets.consistency import *
