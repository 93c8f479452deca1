import sys

from .nets import segformer
from .weights import load_segformer

segformer.load_segformer = load_segformer
sys.modules[__name__] = segformer
