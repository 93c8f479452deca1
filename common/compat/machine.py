from .dist import *
from .gpu import *
from .rendezvous import *
