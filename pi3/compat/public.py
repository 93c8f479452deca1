from .formats.public import *
