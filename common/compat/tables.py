import sys

from .files import tables

sys.modules[__name__] = tables
