from .formats.agreement import *
