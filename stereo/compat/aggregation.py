from .nets.hourglass import *
