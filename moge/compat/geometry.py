import sys

from .loss import harmonic_mean, weighted_mean
from .nets import geometry

geometry.harmonic_mean = harmonic_mean
geometry.weighted_mean = weighted_mean
sys.modules[__name__] = geometry
