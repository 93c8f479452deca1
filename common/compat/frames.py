from .files.frames import *
