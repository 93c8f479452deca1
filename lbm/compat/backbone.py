from .nets.backbone import *
from .nets.cells import STRIDE
