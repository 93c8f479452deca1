from .nets.panorama import *
