from .eval import *
