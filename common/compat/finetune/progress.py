from ..progress import *
