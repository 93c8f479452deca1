from .formats.codes import *
