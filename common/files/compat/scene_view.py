from ..draw import *
from .ply import *
