import sys

from .training import official_configs

sys.modules[__name__] = official_configs
