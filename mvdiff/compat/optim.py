from common.optim import *
from .train import SCHEDULES, lr_factor
