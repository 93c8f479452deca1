import sys

from .formats import normals

sys.modules[__name__] = normals
