from .nets.gru import *
