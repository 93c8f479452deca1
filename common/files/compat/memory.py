from ..memory import *
