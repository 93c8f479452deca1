from .files.shards import *
