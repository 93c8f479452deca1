import sys

from ..zoo import hub

sys.modules[__name__] = hub
