from .files.lines import *
