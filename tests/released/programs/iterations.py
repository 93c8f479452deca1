"""Weights of stereo are run with 32 iterations, and exported with 16: iterations.py WEIGHTS FILE"""

import sys

import numpy as np

sys.path.insert(0, "")
from stereo import export
from stereo.weights import load_model

weights, file = sys.argv[1:]
model = load_model(weights)
pair = np.random.default_rng(0).integers(0, 256, (2, 64, 64, 3), np.uint8)
assert np.array_equal(model.infer(*pair), model.infer(*pair, iters=32))

exported = []
export.export_model = lambda model, out, size, iters, name: exported.append(iters)
sys.argv[1:] = ["--checkpoint", weights, "--out", file]
export.main()
assert exported == [16]
