import sys

from .inference import perceptual

sys.modules[__name__] = perceptual
