from .zoo.convert import *
