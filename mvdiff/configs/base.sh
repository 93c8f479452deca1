# Trains the included UNet `base` again, on a CPU, into workspace/mvdiff_base.safetensors. After a stop, the same command goes on.
# bash mvdiff/configs/base.sh PHOTOS    a folder with images of any kind, which half of the objects show
#
# The autoencoder in mvdiff/base comes from
# python -m synth mvdiff data/base/vae --scenes 800 --size 64x64 --seed 100 --photos PHOTOS
# python -m synth.tiny_parts --data data/base/vae --out mvdiff/base --width 16 --minutes 20
set -e
: "${1:?name a folder of images}"

python -m synth mvdiff data/base/mvdiff --scenes 4000 --size 64x64 --seed 11 --photos "$1"
python mvdiff/tools/data.py cache data/base/latents --config mvdiff/configs/base.yaml

train="python mvdiff/train.py --config mvdiff/configs/base.yaml --data.cache data/base/latents"
$train
# Then for sampling in one step
$train --init workspace/mvdiff_base --workspace workspace/mvdiff_one_step --from_scratch false \
    --noise.one_step true --val.steps 1 --steps 3000 --lr 5e-4

python -c "from common.weights import write_small; write_small('workspace/mvdiff_one_step', 'workspace/mvdiff_base.safetensors')"
