from ..replay import *
