from ..sets.folders import *
