from .train import parse
