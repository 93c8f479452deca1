import sys

from .formats import protocol

sys.modules[__name__] = protocol
