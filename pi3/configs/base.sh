# Trains the included network `base` again, on a CPU, into workspace/pi3_base.safetensors. After a stop, the same command goes on.
# bash pi3/configs/base.sh PHOTOS    a folder with images of any kind
set -e
: "${1:?name a folder of images}"

# Blender needs an environment of its own: see docs/generated-scenes.md
rooms_python=rooms_env/bin/python
[ -x $rooms_python ] || rooms_python=python
$rooms_python -m synth rooms data/base/sequences --for pi3 --fov 45 85 --roll 20 --frames 5 --scenes 240 --val_scenes 12

python -m synth pi3 data/base/walks --fov 45 85 --roll 20 --frames 5 --scenes 800 --val_scenes 0 --size 168x224 --photos "$1"

# The decoder; then LoRA factors in all layers, first with small and then with larger images
train="python pi3/train.py --config pi3/configs/base.yaml"
$train
train="$train --config pi3/configs/base_lora.yaml"
$train
$train --init workspace/pi3_lora --workspace workspace/pi3_lora_2 \
    --data.resolution "[224,168]" --epochs 6 --lr 3e-4 --encoder_lr 3e-4

# Its cameras need refinement, and its patches do not join smoothly: all their borders would count as edges
python - <<'END'
import torch
from common.weights import read_weights, write_small

weights, about = read_weights("workspace/pi3_lora_2")
inference = {"refine": True, "edge": "none"}
torch.save({"model": weights, "config": about["config"], "inference": inference}, "workspace/pi3_base.pt")
write_small("workspace/pi3_base.pt", "workspace/pi3_base.safetensors", "encoder.")
END
