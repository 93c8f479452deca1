from .depth import *
from ..earlier.functions import *
from ..sets.co3d import *
from ..sets.scannet import *
from ..sets.scenes import *
from ..sets.tartanair import *
from ..sets.rgbd import *
