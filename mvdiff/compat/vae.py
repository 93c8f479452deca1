import sys

from .nets import vae

sys.modules[__name__] = vae
