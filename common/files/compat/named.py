from ..weights import *
