from ..zoo.convert import *
