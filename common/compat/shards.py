import sys

from .files import shards

sys.modules[__name__] = shards
