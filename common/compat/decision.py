import sys

from .resume import decision

sys.modules[__name__] = decision
