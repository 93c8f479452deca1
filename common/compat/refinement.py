import sys

from .scoring import refinement_ablation

sys.modules[__name__] = refinement_ablation
