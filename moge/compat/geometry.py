from .nets.geometry import *
from .loss import harmonic_mean, weighted_mean
