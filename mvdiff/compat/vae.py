from .nets.vae import *
