import sys

from .inference import pseudo_labels

sys.modules[__name__] = pseudo_labels
