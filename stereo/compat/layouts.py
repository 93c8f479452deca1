from .formats.layouts import *
