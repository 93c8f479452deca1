from .files.results import *
