# FoundationStereo, the published recipe: 200,000 steps of 128 pairs, ViT-L. On fewer than 32 GPUs, add --total_batch_size 128.
# Every option is here; `python stereo/train.py --help all` prints this file.

data:
  # Keys of an entry: path, a folder or a data set class as FILE.py:NAME (see stereo/README.md); name, in the log; weight, its share
  # of the samples: a number, or pairs for the number of pairs, default its square root; split, default train, which is without
  # SceneFlow's TEST folders; format and codec, how files store disparities, see stereo/formats/; exclude and index: pairs or folders
  # to leave out, or the only ones to use, as names or a file with one a line; x_offset, for converging cameras: by how many pixels
  # disparities may be negative; label_type, the row in `loss`; sparse: the truth is at single points; flip_from_warp: flip also
  # without disparities of the right view, default where stereo_augmentation is true; and own values of the augmentations below.
  datasets:
    - {name: fsd, path: data/fsd}
  image_sizes: [[736, 320]]          # [width, height] of the crops, multiples of 32; one is sampled for each step
  area_range: null                   # alternative to image_sizes, which is then null: range of pixels ...
  aspect_ratio_range: null           # ... and width / height
  image_augmentation: [disparity_stretching, jittering, eraser, misalignment]  # ... flipping, vertical_flipping, right_perturbation
  stereo_augmentation: null          # more of them; true: disparity_stretching, flipping and vertical_flipping
  flip_probability: 0.5              # of flipping
  vertical_flip_probability: 0.5     # of vertical_flipping
  erase_scale: 1.0                   # of the eraser's rectangles; 1: sides of 50 to 99 pixels in a crop that is 320 high
  resize_to_fit: false               # cut out the middle of an image that was scaled to cover the crop, not a random part
  jitter: raft                       # colours: raft (as RAFT-Stereo) | mild
  min_valid: 0.001                   # minimum share of a crop's pixels with known disparity
  check: true                        # before training, test in some pairs that the disparities fit the images
  max_disparity: null                # ignore true disparities from this value on; null: model.max_disp
  replay: 0.0                        # share of the samples that come from other data, so that a model keeps what it knows
  replay_from: generated             # generated scenes | a folder of pairs | FILE.py:NAME

val:
  datasets: []                       # as data.datasets, and mask: noc for pixels that both cameras see
  pairs: null                        # use only the first N of each data set; null: all
  iters: 32                          # iterations; the weights keep this number for eval.py and infer.py. With `init`, the default
                                     # is the number that those weights hold
  drawn: 4                           # pairs of the first set that are plotted at every validation
  first: null                        # score before the first step too, and tell at the end what was gained;
                                     # null: where the run starts from weights (init)
  keep: auto                         # score also what the weights were trained on: generated scenes | off | a folder | FILE.py:NAME;
                                     # auto: generated, if init is small
  keep_within: 0.05                  # the best weights may be worse there by this share

model:
  vit_size: vitl                     # monocular branch: vits | vitb | vitl; null: a network without it
  max_disp: 416                      # range of the cost volume, a multiple of 32
  corr_levels: 2                     # of the lookup
  corr_radius: 4                     # cells that the lookup reads on either side
  hidden_dims: [128, 128, 128]       # width of the recurrent units, all equal
  n_gru_layers: 3                    # scales of the recurrent units, 3 or 2
  volume_dim: 28                     # channels of the cost volume
  cnn_dims: [48, 96, 160, 304]       # channels of the EdgeNeXt's stages
  cnn_depths: [3, 3, 9, 3]           # blocks of its stages
  legacy_head_attention: false       # attention as in later versions of the public code
train_iters: 22                      # iterations in training
vit_checkpoint: null                 # weights of the monocular branch, depth_anything_v2_{vits,vitb,vitl}.pth; null: from Hugging Face
cnn_checkpoint: null                 # ImageNet weights of the EdgeNeXt, edgenext_small.usi_in1k; null: from Hugging Face, if it has that size
allow_random_vit: false              # download neither branch: those without a checkpoint start from random weights; for tests
allow_random_cnn: false              # do not download the EdgeNeXt: without cnn_checkpoint it starts from random weights

# {label type of a data set: {name: {function, weight, params}}}; functions: foundation_stereo_loss,
# disparity_l1_loss, disparity_smooth_l1_loss, disparity_epe_loss, multi_scale_loss, gradient_loss
loss:
  stereo:
    sequence: {function: foundation_stereo_loss, weight: 1.0, params: {gamma: 0.9}}
  invalid: {}

# Recipe
steps: 200000                        # optimizer steps: the length of the schedule
batch_size: 4                        # pairs a GPU
accumulation: 1                      # gradient accumulation: batches of one optimizer step
total_batch_size: null               # pairs of one step on all GPUs together; sets `accumulation` for any number of GPUs
optimizer:                           # a class of torch.optim; a parameter goes to the first group that names it
  type: AdamW
  no_decay_1d: true                  # no weight decay of norms and biases
  params:
    - {params: {include: ["*"]}, lr: 1.0e-4, weight_decay: 0.0}  # --lr and --weight_decay set these
lr_scheduler:                        # a class of torch.optim.lr_scheduler; epoch: steps so far, steps: all
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 1000, 1) * Piecewise((1, epoch < 0.8 * steps), (0.1, True))"}
freeze_encoder: false                # do not train the EdgeNeXt; --encoder_lr gives it a group of its own. The ViT never trains
grad_clip: 1.0                       # global norm of the gradient; 0: no clipping
bn: null                             # batch norms: train | frozen; null: frozen where weights are given, else train
ema: true                            # save and validate a moving average of the weights
ema_decay: 0.999
ema_warmup: false                    # true: average over at most a tenth of the steps so far, as short runs need it
amp: "on"                            # bf16 | fp16 | off | on: bf16 if the device supports it, else fp16 ...
amp_dtype: null                      # ... or this one
allow_tf32: false                    # on a GPU, float32 matrix products in TF32: faster if amp is off, accurate to three digits
bf16_gradients: false                # send gradients between GPUs in 16 bits: half the traffic, for a slow network
checkpointing: true                  # gradient checkpointing: less memory, more time (docs/planning.md)
compile: false                       # torch.compile of the iterations, in training

# Run
workspace: workspace/stereo_train    # config.yaml, log.txt, metrics.jsonl, tb/, checkpoint/, vis/
checkpoint: latest                   # resume from: latest | none (start over; the same command then resumes) | a step | a run's folder or a file
init: null                           # weights to start from: small | base | owner/name on Hugging Face | a file | a run's folder
init_section: auto                   # the section of own.yaml to apply: small | base | none | auto: the model that `init` descends from
init_allow: []                       # parts that may be new or left over in `init`, or of another shape: names such as my_head, or patterns
init_strict: true                    # false: the same as init_allow ["*"]
lora: null                           # fine-tune only LoRA factors of this rank, such as 8; all else is frozen
lora_layers: ["*"]                   # the linear layers that get them, by name
seed: 0                              # of data, initial weights and dropout
max_steps: null                      # stop after this many steps in total; the schedule stays that of `steps`
max_steps_per_run: null              # stop after this many steps since the start of the process
overfit: false                       # repeat the first step's batches for the whole run, without early stopping: the loss must fall
patience: 0                          # early stopping after this many validations in a row without better weights; 0: never
workers: 8                           # loader processes a GPU
log_every: 100                       # steps; 0: only at the end
save_every: 5000                     # 0 or null: only at the end
validate_every: 5000                 # 0 or null: only at the end
vis_every: 5000                      # images of predictions, 13 MB each time; 0: never
num_vis_images: 16
keep_last: 3                         # checkpoints; 0: all
keep_every: 0                        # also keep those whose step is a multiple of this
max_bad_steps: 20                    # stop after this many steps in a row with a non-finite loss or gradient
max_bad_fraction: 0.01               # stop if a larger share of the samples is unreadable
remote_cache: null                   # cache folder for data sets at an address such as s3://; may be deleted at any time
remote_cache_gb: 100                 # size of the cache in GB, for each machine
deterministic: false                 # prefer kernels that sum in a fixed order; slower, and on a GPU still not bit-identical
timeout: 600                         # end the run after this many seconds without progress; 0: never
