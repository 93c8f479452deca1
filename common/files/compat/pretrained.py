from ..zoo.pretrained import *
