from .nets.blocks import *
from .nets.attention import *
from .nets.levels import *
from .model import *
