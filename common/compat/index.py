from .files.index import *
