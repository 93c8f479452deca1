import sys

from .inference import mesh

sys.modules[__name__] = mesh
