import sys

from .inference import video

sys.modules[__name__] = video
