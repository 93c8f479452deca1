from ..sets.scannet import *
