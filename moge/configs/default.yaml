# MoGe-1 with the defaults of the official trainer: ViT-L, float32, a million steps of 8 images a GPU. The papers' runs differ:
# --total_batch_size 256 --steps 160000 with v1.json, --total_batch_size 128 --steps 120000 with v2.json.
# Every option is here; `python moge/train.py --help all` prints this file.

data:
  # A path, here and below, is a folder, or FILE.py:NAME for a data set class of yours (docs/changing.md), which needs no index.
  # Keys of an entry: path; label_type, the row in `loss`; name, in the log; weight, its share of the samples; index, a file with the
  # instances to use; depth, the file name of the depth maps; depth_unit, metres per unit, which makes the depth metric (0: no
  # unit; by default as meta.json says, where `convert` notes metres);
  # finite_depth_mask: only_known for sensors, whose pixels without depth do not train the mask (else they count as valid); and own
  # values of the options marked *.
  # exclude: a file with instances to leave out, as `tools/data.py check --exclude` writes it.
  datasets: []
  aspect_ratio_range: [0.5, 2.0]     # * width / height of a step's images, sampled uniformly
  area_range: [250000, 1000000]      # and their pixels
  image_sizes: null                  # instead of both: a list of [width, height]
  match_aspect: false                # keep only the number of pixels of these sizes, and take the aspect ratio from the data.
                                     # image_sizes or aspect_ratio_range on the command line or in a later file turns it off
  clamp_max_depth: 1000.0            # depth is cut off at this times its 1 % quantile
  center_augmentation: 0.5           # * 0 to 1: how far the centre of a view may be from that of the image
  whole_frame: false                 # make that 1 for an image of another aspect ratio than the view, to reach its ends.
                                     # center_augmentation on the command line or in a later file turns it off
  fov_range_absolute: [1.0, 179.0]   # * horizontal field of view of a view, in degrees
  fov_range_relative: [0.01, 1.0]    # * and as a share of the image's
  roll: 0.0                          # * standard deviation of a view's turn around its axis, in degrees, as if the camera was held askew
  image_augmentation: [jittering, jpeg_loss, blurring]  # * of these, dof (depth of field) and shot_noise
  interpolation: lanczos             # of the images, as in the official code | cubic: takes a loader a fifth less time, and
                                     # changes images by 0.2 to 0.8 grey levels on average
  samples: null                      # so many views are sampled, kept in memory and repeated; null: each is new
  check: true                        # before training, test in some images that the depth is plausible
  replay: 0.0                        # share of the samples that come from other data, so that a model keeps what it knows
  replay_from: generated             # generated scenes | the path of a data set

val:
  datasets: []                       # list of {path, name, split, width, height, depth_unit}, see moge/eval.py; []: no validation.
                                     # path: null is that of the first training set
  images: null                       # use only the first N of each data set; null: all
  drawn: 4                           # images of the first set that are plotted at every validation
  first: null                        # score before the first step too, and tell at the end what was gained;
                                     # null: where the run starts from weights (init)
  keep: auto                         # score also what the weights were trained on: generated scenes | off | the path of a data set;
                                     # auto: generated, if init is small
  keep_within: 0.05                  # the best weights may be worse there by this share

model_version: null                  # v1 | v2, required version; null: as in `model`
model:                               # arguments of MoGeV1 or MoGeV2 in moge/model.py; a config file replaces the whole section
  encoder: dinov2_vitl14
  intermediate_layers: 4             # the last four blocks are read
  dim_proj: 512
  dim_upsample: [256, 128, 64]
  dim_times_res_block_hidden: 2
  num_res_blocks: 2
  remap_output: exp
  num_tokens_range: [1200, 2500]     # range of patches of 14 x 14 pixels to which an image is resized
  last_conv_channels: 32
  last_conv_size: 1
backbone_weights: null               # any DINOv2, or timm/NAME, which replaces model.encoder (docs/fine-tuning.md); null: the weights of
                                     # model.encoder, from torch hub's cache or Hugging Face
allow_random_backbone: false         # train without them: for small networks

loss:                                # {label type: {name: {function, weight, params}}}; functions of moge/loss.py. This is
                                     # MoGe-1's table; a MoGe-2 gets that of v2.json for its heads, unless a config file has a table
  synthetic:
    global: {function: affine_invariant_global_loss, weight: 1.0, params: {align_resolution: 32}}
    patch_4: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 4, align_resolution: 16, num_patches: 16}}
    patch_16: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 16, align_resolution: 8, num_patches: 256}}
    patch_64: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 64, align_resolution: 4, num_patches: 4096}}
    normal: {function: normal_loss, weight: 1.0}
    mask_l2: {function: mask_l2_loss, weight: 1.0}
  sfm:
    global: {function: affine_invariant_global_loss, weight: 1.0, params: {align_resolution: 32}}
    patch_4: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 4, align_resolution: 16, num_patches: 16}}
    patch_16: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 16, align_resolution: 8, num_patches: 256}}
    mask_l2: {function: mask_l2_loss, weight: 1.0}
  lidar:
    global: {function: affine_invariant_global_loss, weight: 1.0, params: {align_resolution: 32}}
    patch_4: {function: affine_invariant_local_loss, weight: 1.0, params: {level: 4, align_resolution: 16, num_patches: 16}}
    mask_l2: {function: mask_l2_loss, weight: 1.0}

# Recipe
optimizer:                           # type: a class of torch.optim; each parameter is in the first group whose patterns match
  type: AdamW
  params:
    - {params: {include: ["*"], exclude: ["*backbone.*"]}, lr: 1.0e-4}  # --lr sets this rate
    - {params: {include: ["*backbone.*"]}, lr: 1.0e-5}                  # --encoder_lr sets this one
lr_scheduler:                        # classes of torch.optim.lr_scheduler, see common/schedule.py; epoch: finished steps
  type: SequentialLR
  params:
    schedulers:
      - {type: LambdaLR, params: {lr_lambda: ["1.0", "max(0.0, min(1.0, (epoch - 1000) / 1000))"]}}
      - {type: StepLR, params: {step_size: 25000, gamma: 0.5}}
    milestones: [2000]
steps: 1000000
low_resolution_training_steps: 50000 # until this step use the lowest number of tokens, then any in num_tokens_range
batch_size: 8                        # images a GPU
accumulation: 1                      # gradient accumulation: batches of one optimizer step
total_batch_size: null               # images of one step on all GPUs together; sets `accumulation` for any number of GPUs
freeze_encoder: null                 # true | false | null: as encoder_options.trained_blocks in `model` or `init` says
grad_clip: 1.0                       # global norm of the gradient; 0: no clipping
amp: "off"                           # fp16, the fastest | bf16, with points decoded in float32 | on (bf16 where the device has it) | off
allow_tf32: true                     # on a GPU, float32 matrix products in TF32: faster, accurate to three digits; false: as published
bf16_gradients: false                # send gradients between GPUs in 16 bits: half the traffic, for a slow network
checkpointing: "on"                  # gradient checkpointing: less memory, more time (docs/planning.md); off | backbone | head;
                                     # features: keep those of a frozen encoder, for `data.samples`
compile: false                       # torch.compile of the encoder's blocks and the losses
ema: true                            # average the weights; the average is validated, plotted and saved as {step}_ema.pt
ema_decay: 0.999
ema_warmup: false                    # true: average over at most a tenth of the steps so far, as short runs need it

# Run
workspace: workspace/moge            # config.yaml, log.txt, metrics.jsonl, tb/, checkpoint/, vis/
checkpoint: latest                   # resume from: latest | none (start over; the same command then resumes) | a step | a run's folder or a file
init: null                           # weights to start from: small | base | official | owner/name on Hugging Face | a file | a run's folder
init_section: auto                   # the section of own.yaml to apply: small | base | none | auto: the model that `init` descends from
init_allow: []                       # parts that may be new or left over in `init`, or of another shape: names such as my_head, or patterns
preserve: null                       # outputs that stay as in `init`, of mask, normal, metric_scale: the data does not train them, and
                                     # for the last two a frozen copy of the network is the target, which costs a forward pass.
                                     # null: each only in the images that lack sky, dense depth or a unit; []: none
lora: null                           # fine-tune only LoRA factors of this rank, such as 8; all else is frozen
lora_layers: ["*"]                   # the linear layers that get them, by name
seed: 0                              # of data, initial weights and the losses' random choices
max_steps: null                      # stop after this many steps in total; the schedule stays that of `steps`
overfit: false                       # repeat the first step's batches for the whole run, without early stopping: the loss must fall
patience: 0                          # early stopping after this many validations in a row without better weights; 0: never
workers: 8                           # loader processes a GPU
log_every: 100                       # steps; 0: only at the end
save_every: 10000                    # 0 or null: only at the end
validate_every: 10000                # 0 or null: only at the end
vis_every: 0                         # images of predictions; 0: never
num_vis_images: 32                   # how many training images are plotted
keep_last: 3                         # checkpoints; 0: all
keep_every: 0                        # also keep those whose step is a multiple of this
max_bad_steps: 20                    # stop after this many steps in a row with a non-finite loss or gradient
max_bad_fraction: 0.01               # stop if a larger share of the samples is unreadable
remote_cache: null                   # cache folder for data sets at an address such as s3://; may be deleted at any time
remote_cache_gb: 100                 # size of the cache in GB, for each machine
deterministic: false                 # prefer kernels that sum in a fixed order; slower, and on a GPU still not bit-identical
timeout: 600                         # end the run after this many seconds without progress; 0: never
