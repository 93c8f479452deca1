from .nets.conv_head import *
from .model import Pi3X
