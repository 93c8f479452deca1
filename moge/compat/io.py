from .readers import *
