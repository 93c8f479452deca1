import sys

from .training import refinement_ablation

sys.modules[__name__] = refinement_ablation
