"""A whole UNet keeps its settings when it is unpickled from the state that version 0.9 saved."""

import copy
import sys

sys.path.insert(0, "")
from mvdiff.weights import load_model

unet = load_model("small").unet
vars(unet).pop("inference_settings", None)
vars(unet).update(steps=1, guidance=1.5, object_size=0.5)
loaded = copy.deepcopy(unet)  # by the protocol of pickle
assert (loaded.steps, loaded.guidance, loaded.object_size) == (1, 1.5, 0.5)
