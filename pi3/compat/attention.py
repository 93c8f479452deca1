from .nets.rope import *
from .nets.blocks import *
