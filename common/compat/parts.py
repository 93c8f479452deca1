import sys

from .training import parameter_table

sys.modules[__name__] = parameter_table
