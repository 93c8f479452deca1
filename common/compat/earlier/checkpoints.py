from ..migrate import *
