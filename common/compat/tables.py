from .files.tables import *
