import sys

from .nets import clip

sys.modules[__name__] = clip
