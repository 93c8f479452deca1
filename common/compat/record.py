import sys

from .resume import record

sys.modules[__name__] = record
