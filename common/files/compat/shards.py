from .index import *
from .storage import *
from .packed import *
