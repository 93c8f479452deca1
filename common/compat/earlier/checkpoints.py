import sys

from ..resume import migrate

sys.modules[__name__] = migrate
