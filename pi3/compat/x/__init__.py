from . import conditions, loss
