from .weights import *
from .weights import Logger, data
from .model import Frozen
from .training.noise import DROP_TYPES
from .train import parse
