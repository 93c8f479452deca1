from .nets.edges import *
from .nets.geometry import *
