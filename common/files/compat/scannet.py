import sys

from ..sets import scannet

sys.modules[__name__] = scannet
