import sys

from common import schedule

sys.modules[__name__] = schedule
