from common.schedule import *
