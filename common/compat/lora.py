from .zoo.lora import *
