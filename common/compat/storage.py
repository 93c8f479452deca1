import sys

from .files import storage

sys.modules[__name__] = storage
