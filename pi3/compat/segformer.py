from .nets.segformer import *
from .weights import load_segformer
