"""Write the weights of a checkpoint as a flat file with the names of the published one.

python pi3/tools/convert.py -i outputs/pi3_conf -o pi3.safetensors
python pi3/tools/convert.py -i outputs/pi3_conf -o mine.safetensors --lora_only    LoRA factors
python pi3/tools/convert.py -i pi3.safetensors --lora mine.safetensors -o merged.safetensors
"""

import json
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

from common import dist
from common.files.mapped import save_safetensors
from common.zoo import convert

from ..model import Pi3
from ..weights import file_of

# Arguments of the network that change neither its tensors nor its results, or only add a head
_NEUTRAL = ("checkpoint", "keep_features", "train_conf", "use_global_points", "rope_angles")


def main() -> None:
    args = convert.parse(__doc__, file_of, ".safetensors file")
    weights, about = convert.read(args)
    sizes = None  # of a network that is not the published one
    if "config" in about:
        sizes = {"config": json.dumps(about["config"])}
    weights = {name: value.contiguous() for name, value in weights.items()}
    save_safetensors(weights, args.output, sizes)
    print(f"{args.output}: {len(weights)} tensors")
    published = Pi3.__init__.__kwdefaults__
    own = []
    for key, value in about.get("config", {}).items():
        if value != published.get(key, value) and not any(word in key for word in _NEUTRAL):
            own.append(key)
    if own:
        reason = f"the published network differs in {', '.join(own)}"
        print(f"WARNING: the official inference code cannot load these weights: {reason}")


if __name__ == "__main__":
    dist.run(main)
