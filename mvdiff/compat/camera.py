from .nets.camera import *
