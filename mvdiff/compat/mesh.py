import sys

from .inference import mesh
from .inference.mesh import _cameras, _files, _fit, _grid, _score, _surface, _turntable, _views

for inner in (_cameras, _files, _fit, _grid, _score, _surface, _turntable, _views):
    sys.modules[inner.__name__.replace(mesh.__name__, __name__)] = inner
sys.modules[__name__] = mesh
