from .nets.cost_volume import *
