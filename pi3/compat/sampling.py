from .formats.sampling import *
