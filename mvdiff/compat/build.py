from .weights import *
from .model import Frozen
from .noise import DROP_TYPES
from .train import parse
