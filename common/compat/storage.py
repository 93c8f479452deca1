from .files.storage import *
