from ..validation import *
