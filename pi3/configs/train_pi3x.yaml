# Pi3X (metric scale, camera and depth inputs), starting from the published Pi3 weights, or from Pi3X's with init=x.
# torchrun --nproc_per_node 8 pi3/train.py --config pi3/configs/train_pi3x.yaml
name: pi3x
data: {resolution: null}             # 100,000 to 255,000 pixels
model: {network: pi3x, train_conf: true}
conf_freeze: false                   # a single stage that trains everything except the image encoder
init: official                       # https://huggingface.co/yyfz233/Pi3, CC BY-NC 4.0: for research only
val: {first: false}
batch_size: 24
epochs: 80
