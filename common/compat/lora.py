import sys

from .zoo import lora

sys.modules[__name__] = lora
