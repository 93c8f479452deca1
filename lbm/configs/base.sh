# Trains a tracker like the included `base`, on a CPU, into workspace/lbm_base.safetensors. After a stop, the same command goes on.
# bash lbm/configs/base.sh PHOTOS...    folders with images of any kind
set -e
: "${1:?name a folder of images}"

clips=data/base/clips
if [ ! -e $clips ]; then
    rm -rf $clips.part
    python -m synth.collage lbm $clips.part --photos "$@" --clips 600
    mv $clips.part $clips
fi

# The small tracker, trained further on clips made of real images, and then at a higher resolution
train="python lbm/train.py --config lbm/configs/base.yaml"
$train
$train --init workspace/lbm_base --workspace workspace/lbm_base_2 \
    --model.input_size "[384,480]" --data.aug_scale 0.5 --epochs 2 --lr 3e-4

# Moved to a pretrained ResNet-18, which first stays as it is; then its last two stages are trained as well.
# The layers that fuse its stages start from random weights. For the included file they were first fitted to the narrow
# backbone's features, so its scores may differ
train="$train --config lbm/configs/base_resnet.yaml"
$train
$train --init workspace/lbm_resnet --workspace workspace/lbm_resnet_2 \
    --model.input_size "[384,480]" --epochs 2 --lr 2.5e-4
train="$train --trained_stages 2 --backbone_lr 0.5"
$train --init workspace/lbm_resnet_2 --workspace workspace/lbm_resnet_3 --epochs 4
$train --init workspace/lbm_resnet_3 --workspace workspace/lbm_resnet_4 \
    --model.input_size "[384,480]" --epochs 1 --lr 2.5e-4

# In 16 bits, and marked so that the scripts refine its tracks by OpenCV
python -c "from common.weights import write_small; write_small('workspace/lbm_resnet_4', 'workspace/lbm_base.safetensors', inference={'refine': True})"
