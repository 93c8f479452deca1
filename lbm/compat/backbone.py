import sys

from .nets import backbone
from .nets.cells import STRIDE

backbone.STRIDE = STRIDE
sys.modules[__name__] = backbone
