import sys

from .inference import refine

sys.modules[__name__] = refine
