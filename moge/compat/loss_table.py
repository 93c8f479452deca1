import sys

from .training import loss_table

sys.modules[__name__] = loss_table
