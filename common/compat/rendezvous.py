import sys

from .runtime import rendezvous

sys.modules[__name__] = rendezvous
