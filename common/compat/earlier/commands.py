from ..config import *
