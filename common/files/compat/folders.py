import sys

from ..sets import folders

sys.modules[__name__] = folders
