from .dist import *
from .runtime.gpu import *
from .runtime.rendezvous import *
