import sys

from .inference import chunks

sys.modules[__name__] = chunks
