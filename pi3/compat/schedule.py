from .train import beta1_at, lr_at
from common.optim import parameter_groups
