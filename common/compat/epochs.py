import sys

from .sets import dataloader

sys.modules[__name__] = dataloader
