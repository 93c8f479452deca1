from .nets.context import *
