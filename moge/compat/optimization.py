from common.optim import *
from common.schedule import *
