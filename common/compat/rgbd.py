from .files.rgbd import *
