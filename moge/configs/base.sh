# Trains the included network `base` again, on a CPU, into workspace/moge_base.safetensors. After a stop, the same command goes on.
# bash moge/configs/base.sh
set -e

# Blender needs an environment of its own: see docs/generated-scenes.md
rooms_python=rooms_env/bin/python
[ -x $rooms_python ] || rooms_python=python
$rooms_python -m synth rooms data/base/rooms --for moge --scenes 1000 --val_scenes 40
$rooms_python -m synth rooms data/base/streets --for moge --places street land --size 112x336 --scenes 120

python -m synth moge data/base/toys --scenes 100 --size 168x224

# The decoder; then the last two blocks of the encoder as well, with finer patches; then the decoder alone.
# The stages change the model's options on purpose, so the warnings that the checkpoint's model differs are expected.
train="python moge/train.py --config moge/configs/base.yaml"
$train
$train --config moge/configs/base_encoder.yaml \
    --model.num_tokens_range "[336,336]" --model.encoder.encoder_options.trained_blocks 2
$train --init workspace/moge_encoder --workspace workspace/moge_last --steps 110 \
    --model.num_tokens_range "[336,640]" --data.image_sizes "[[224,168],[322,112],[168,224]]" --data.samples 880 \
    --optimizer.params.0.lr 1e-4
# LoRA factors in the whole encoder
$train --config moge/configs/base_lora.yaml --model.num_tokens_range "[336,640]"

# The mean of the weights before and after this is best on real images
python - <<'END'
import torch
from common.weights import read_weights, write_small

first, about = read_weights("workspace/moge_last")
last, _ = read_weights("workspace/moge_lora")
mean = {name: (first[name] + last[name]) / 2 for name in first}
torch.save({"model": mean, "config": about["config"]}, "workspace/moge_mean.pt")
write_small("workspace/moge_mean.pt", "workspace/moge_base.safetensors", "encoder.backbone.")
END
