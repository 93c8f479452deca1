# Fine-tuning on your own sequences: see docs/fine-tuning.md.
# python pi3/tools/data.py convert my_capture my_sequences --val 1    COLMAP, Polycam, Record3D, ARKitScenes, TUM
# python pi3/tools/data.py check my_sequences
# python pi3/train.py --config pi3/configs/own.yaml --data my_sequences
# It starts from the published weights, https://huggingface.co/yyfz233/Pi3; `--init base` needs no GPU
# Pi3X, for lengths in metres, and known cameras and depth beside the images: `--init x`
name: pi3_own                        # the run goes to outputs/pi3_own, unless --workspace names another folder
data:
  weights: {tartanair: 0, scannet: 0, co3d: 0, folder: 1}
  resolution: null                   # 100,000 to 255,000 pixels, as in stage highres
val:
  samples: {scannet: 0, co3d: 0, folder: 20}   # of data.folder.test_root; null: the folder `val` in root, or root itself
model: {train_conf: true}            # keep the published confidence, which infer.py uses; it trains where the sky is known: see `preserve`
conf_freeze: false
sky: {ckpt: null}
init: official                       # downloaded, 3.8 GB, unless it is in ckpts/Pi3/model.safetensors
epochs: 20
iters_per_epoch: 100
patience: 6
batch_size: 24
lr: 1.0e-5
save_every: 500
vis_every: 0
small: &small                        # replaces the above with `--init small`, which needs no GPU
  data: {resolution: [112, 84], image_num_range: [2, 4], replay: 0.5}
  val: {image_num: 4, samples: {folder: 12}}
  model: {train_conf: false}
  freeze_encoder: false
  epochs: 6
  iters_per_epoch: 50
  batch_size: 12
  lr: 2.0e-4
  encoder_lr: 5.0e-5
  amp: off
  checkpointing: false
  workers: 1
base:                                # with `--init base`, whose encoder stays frozen
  <<: *small
  data: {resolution: [224, 168], image_num_range: [2, 4], replay: 0.25}
  freeze_encoder: true
  batch_size: 8
  lr: 5.0e-4                         # with the next line, the depth error on a shelf falls from 14.5 to 10.4 %; with neither, to 12.1 %
  loss: {points: 4.0}
  epochs: 2                          # on 30 frames, 300 steps overfit the cameras: with more data, raise --steps
base_until_0_10:                     # only to resume the runs of those versions
  <<: *small
  data: {resolution: [168, 126], image_num_range: [2, 4], replay: 0.5}
  freeze_encoder: true
