from .weights import *
from .model import Frozen
from .training.noise import DROP_TYPES
from .train import parse
