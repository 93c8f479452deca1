from ..zoo.hub import *
