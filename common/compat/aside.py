import sys

from .resume import backups

sys.modules[__name__] = backups
