import sys

from .inference import reversed_video

sys.modules[__name__] = reversed_video
