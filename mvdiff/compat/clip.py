from .nets.clip import *
