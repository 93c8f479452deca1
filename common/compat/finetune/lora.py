from ..zoo.lora import *
