import sys

from .formats import user_objects

sys.modules[__name__] = user_objects
