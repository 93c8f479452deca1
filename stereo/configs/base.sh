# Trains the included network `base` again, on a CPU, into workspace/stereo_base.safetensors. After a stop, the same command goes on.
# bash stereo/configs/base.sh PHOTOS...    folders with images of any kind
set -e
: "${1:?name a folder of images}"

# Blender needs an environment of its own: see docs/generated-scenes.md
rooms_python=rooms_env/bin/python
[ -x $rooms_python ] || rooms_python=python
$rooms_python -m synth rooms data/base/pairs --for stereo --scenes 300 --val_scenes 24

collage=data/base/collage
if [ ! -e $collage ]; then
    rm -rf $collage.part
    python -m synth.collage stereo $collage.part --photos "$@" --pairs 1500 --height 176 --width 320
    mv $collage.part $collage
fi

python stereo/train.py --config stereo/configs/base.yaml --init small
# In 16 bits, and marked so that the scripts run one iteration and refine its disparities with OpenCV
python -c "from common.weights import write_small; write_small('workspace/stereo_base', 'workspace/stereo_base.safetensors', inference={'iters': 1, 'refine': True})"
