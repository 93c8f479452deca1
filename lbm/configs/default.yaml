# LBM, the published recipe: an ImageNet ResNet-18, 16 clips a step (4 a GPU on 4 GPUs), 150 epochs of Kubric MOVi-F, two days on four H800.
# Every option is here; `python lbm/train.py --help all` prints this file.

data:
  root: data/kubric_lbm              # training sequences: NAME/frames/000.png ..., NAME/NAME.npy; or FILE.py:NAME, a data set class
  exclude: null                      # file with sequences to leave out, as `tools/data.py check --exclude` writes it
  frames: 24                         # in a clip
  max_stride: 1                      # with `augment`, take every n-th frame, n sampled from 1 to this: more motion in short clips
  points: 256                        # tracks in a clip
  min_points: 16                     # minimum number of points visible in a crop's first frame, if the clip has that many
  resize: null                       # true: resize frames to just cover the crop; false: cut it out of the original frames; null: true, or as the run began
  whole_frame: false                 # with `resize`, stretch portrait and wide frames to the crop, as inference does; false: lose their ends
  late_points: false                 # also train points that the first frame does not show, queried where they appear
  augment: true                      # colours, occluders, a moving crop; false: the middle of the image
  aug_scale: 1.0                     # scales the augmentations' lengths in pixels; 1: for frames of 512x512
  check: true                        # before training, test in some clips that the tracks follow the image content
  replay: 0.0                        # share of the samples that come from other data, so that a model keeps what it knows
  replay_from: generated             # generated clips | a folder or class like `root`

val:
  root: null                         # TAP-Vid file (davis, rgb_stacking) or folder (kinetics, robotap); a folder or class like
                                     # data.root, whose clips are scored whole; null: no validation
  dataset: davis                     # davis | kinetics | robotap | rgb_stacking
  videos: null                       # use only the first N; null: all
  memory_size: null                  # frames of memory; null: 36 kinetics, 60 robotap, else that of init, or 20.
                                     # The weights store it, for infer.py, eval.py and export.py
  drawn: 4                           # videos that are plotted at every validation
  first: null                        # score before the first step too, and tell at the end what was gained;
                                     # null: where the run starts from weights (init)
  keep: auto                         # score also what the weights were trained on: generated scenes | off | a set like `root`;
                                     # auto: generated, if init is small
  keep_within: 0.05                  # the best weights may be worse there by this share

model:
  input_size: [384, 512]             # height and width of a crop, multiples of 32
  in_channels: 3                     # 4: RGB and an extra input in 0..255, such as depth, from a data set class
  embed_dim: 256                     # width of tokens and backbone; 64 makes a small tracker for a CPU
  backbone_dim: null                 # width of the backbone, if another one; 256: that of ResNet-18
  num_layers: 3                      # transformer layers, at least 2
  num_heads: 4                       # of every attention
  num_neighbors: 9                   # sampling points of a deformable attention, for each level and head
  top_k_regions: 9                   # candidate cells of the first layer
  dropout: 0.1
  memory_size: 12                    # frames that a point remembers
  random_memory_mask_drop: 0.1       # probability that a frame of the memory is ignored in training
  visibility_threshold: 0.8          # probability above which a point counts as visible
  spatial_penalty: null              # in inference, prefer near matches: weigh them by exp(-distance in cells / this number)
  msda: auto                         # deformable attention: auto | torch | triton | mmcv
resnet18: null                       # ImageNet weights of torchvision's ResNet-18 for the backbone; null: timm/resnet18.tv_in1k from
                                     # Hugging Face, if the backbone is 256 wide and there is no init. If init has a narrower
                                     # backbone, the features of this one first learn to resemble its own
allow_random_backbone: false         # download nothing: without resnet18 and init, the backbone starts from random weights
trained_stages: null                 # of the backbone's three stages, train the last N alone, and keep the batch statistics of
                                     # all, as suits a pretrained ResNet; null: train all
bn: null                             # batch norms: train | frozen: they keep their statistics; null: frozen with lora, else train

loss:                                # weights
  classification: 3.0                # the right cell
  visibility: 1.0
  regression: 1.0                    # the offset within the cell
  uncertainty: 1.0                   # whether the position is more than 8 pixels off
  candidates: 1.0                    # the same for every candidate cell
loss_after_query: true               # compute the losses only for frames after a point's first frame
train_visibility: null               # whether the clips of data.root train visibility and uncertainty; null: yes, and a run that starts
                                     # from weights gives rare hidden points more weight, so as not to learn "always visible"

# Recipe
steps: null                          # length of the schedule; null: set by `epochs`
epochs: 150                          # passes over the training sequences
batch_size: 4                        # clips a GPU
accumulation: 1                      # gradient accumulation: batches of one optimizer step
total_batch_size: null               # clips of one step on all GPUs together; sets `accumulation` for any number of GPUs
lr: 5.0e-4                           # AdamW; a warm-up over 1 % of the steps, then a cosine to 0
backbone_lr: 1.0                     # factor on it for the backbone; 0 freezes it with its batch statistics.
                                     # --encoder_lr RATE and --freeze_encoder set this factor
weight_decay: 1.0e-5
grad_clip: 1.0                       # global norm of the gradient; 0: no clipping
amp: "on"                            # bf16 | fp16 | off | on: bf16 if the device supports it, else fp16
allow_tf32: false                    # on a GPU, float32 matrix products in TF32: faster if amp is off, accurate to three digits
bf16_gradients: false                # send gradients between GPUs in 16 bits: half the traffic, for a slow network
checkpointing: false                 # gradient checkpointing: less memory, more time (docs/planning.md)
compile: auto                        # torch.compile of the work for each frame: on | off | auto: on a GPU
cuda_graphs: false                   # record the forward and backward pass once, and replay them; not yet run on a real GPU

# Run
workspace: workspace/lbm             # config.yaml, log.txt, metrics.jsonl, tb/, checkpoint/, vis/
checkpoint: latest                   # resume from: latest | none (start over; the same command then resumes) | a step | a run's folder or a file
init: null                           # weights to start from: small | base | official | owner/name on Hugging Face | a file | a run's folder
init_section: auto                   # the section of own.yaml to apply: small | base | none | auto: the model that `init` descends from
init_allow: []                       # parts that may be new or left over in `init`, or of another shape: names such as my_head, or patterns
lora: null                           # fine-tune only LoRA factors of this rank, such as 8; all else is frozen
lora_layers: ["*"]                   # the linear layers that get them, by name
validation: false                    # score the checkpoint, or init, and stop
seed: 42                             # of data, initial weights and dropout
max_steps: null                      # stop after this many steps in total; the schedule stays the same
overfit: false                       # repeat the first step's batches for the whole run, without early stopping: the loss must fall
patience: 0                          # early stopping after this many validations in a row without better weights; 0: never
workers: 8                           # loader processes a GPU
log_every: 20                        # steps; 0: only at the end
save_every: 700                      # 0: only at the end; null: once an epoch
validate_every: 700                  # 0: only at the end; null: once an epoch
vis_every: 700                       # images of predictions; 0: never
keep_last: 3                         # checkpoints; 0: all
keep_every: 0                        # also keep those whose step is a multiple of this
max_bad_steps: 20                    # stop after this many steps in a row with a non-finite loss or gradient
max_bad_fraction: 0.01               # stop if a larger share of the samples is unreadable
remote_cache: null                   # cache folder for data sets at an address such as s3://; may be deleted at any time
remote_cache_gb: 100                 # size of the cache in GB, for each machine
deterministic: false                 # prefer kernels that sum in a fixed order; slower, and on a GPU still not bit-identical
timeout: 600                         # end the run after this many seconds without progress; 0: never
