from ..export import *
