from ..sets.held_out import *
