# The published first stage: 32 objects a GPU on 8 GPUs, twice a step. image.yaml, joint.yaml and variation.yaml say what
# their recipes change. Every option is here; `python mvdiff/train.py --help all` prints this file.

data:
  root: data/mvdiff                  # renderings, <name[:3]>/<name>/rgb_000_<view>.png ..., prepared or packed ones;
                                     # or FILE.py:NAME, a data set class of your own
  object_list: null                  # JSON list of objects; null: all in the folder
  invalid_list: null                 # JSON list of objects to leave out
  max_objects: null                  # train on the first N; null: all
  pred_type: mix                     # joint: normals and colours of each object | mix: one of them at random | normal | color
  resolution: 256                    # side of the images
  condition_view: front              # the view that is the input image
  augment: false                     # sample the input image among the views
  background: three_choices          # white | black | gray | "0.5" | random | three_choices; validation is on white
  crop: null                         # null: files are square | center | random: fit the shorter side, one window an object
  check: true                        # before training, test in some objects that normals and views fit together
  clean_normals: false               # unit length after resizing, no undefined values at soft edges; false as published
  clip_resize: pil                   # image for CLIP: pil as in sampling | tensor_noaa as in the published training
  cache: null                        # folder written by `python mvdiff/tools/data.py cache`, to train from
  replay: 0.0                        # share of the samples that come from other data, so that a model keeps what it knows
  replay_from: generated             # generated objects | a folder or FILE.py:NAME, like `root`
debug: false                         # train on 300 objects of noise instead of files, to try a set-up

val:
  objects: 32                        # number of last objects that are not trained on, but sampled and scored; 0: none
  root: null                         # use the first of this folder or FILE.py:NAME instead, and train on all
  train_objects: 32                  # number of training objects to score as well
  pictures: null                     # also sample from every image of this folder
  steps: 50                          # of the sampler. Stored with the weights as their default, like eta and the largest guidance
  guidance: [1.0, 3.0]               # the first one chooses the best weights; the others are only logged
  eta: 1.0                           # 0: deterministic sampler | 1: as much noise as in training
  batch_size: 4                      # objects at a time
  drawn: 4                           # objects of each set that are plotted
  first: false                       # score before the first step too, and tell at the end what was gained;
                                     # null: where the run starts from weights (init)
  keep: auto                         # score also what the weights were trained on: generated scenes | off | a folder or FILE.py:NAME;
                                     # auto: generated, if init is small
  keep_within: 0.05                  # the best weights may be worse there by this share

# Weights to start from: folders with unet/ vae/ image_encoder/ scheduler/
init: null                           # weights of all parts: small | base | official | variations | owner/name on Hugging Face | their folder | a run's folder
init_section: auto                   # the section of own.yaml to apply: small | base | none | auto: the model that `init` descends from
init_allow: []                       # parts that may be new or left over in `init`, or of another shape: names such as my_head, or patterns
lora: null                           # fine-tune only LoRA factors of this rank, such as 8; all else is frozen
lora_layers: ["*.to_*"]              # the linear layers that get them, by name
parts:                               # other folders for single parts
  unet: null
  unet_config: null                  # a folder or file with another config.json for the UNet
  vae: null
  image_encoder: null
  scheduler: null
from_scratch: false                  # random weights for the UNet
model:                               # what is changed in the UNet's config.json
  num_views: 6                       # 1 to 6; 4: front, right, back, left; 5: these and front_right
  cd_attention_mid: false            # attention over the domains; needs pred_type joint
  cd_attention_last: false           # the same, after the feed-forward
  multiview_attention: true          # attention over the views
  sparse_mv_attention: false         # ... each view to the first one and itself only
  projection_class_embeddings_input_dim: 10 # camera and domain; 6: camera alone, for a network of one domain
  block_out_channels: []             # width of each level; empty: as it is there
  layers_per_block: null             # the same
trainable_modules: []                # train only modules whose names end like this, such as [joint_mid]; empty: all

noise:
  timestep_sharing: group            # one time step for: group, an object's views in a domain | row, a view | object
  one_step: false                    # train on pure noise alone: a network that finds the mean of all likely views, in one step
  offset: 0.0                        # times one more normal number for each view and channel
  perturbation: 0.0                  # of the input alone, not of the target
  cond_latent: mode                  # latent of the input image: mode | sample
  drop_conditions: true              # sometimes train without the input image, for guidance in sampling
  drop_rate: 0.05
  drop_rule: separate                # separate: its embedding, both, or its latent, with this probability each | both: both together
  drop_type: drop_as_a_whole         # for: drop_as_a_whole, an object | drop_joint, a view in both domains | drop_independent, a view
prediction_type: null                # epsilon | v_prediction | sample; null: the scheduler's

loss:
  snr_gamma: 5.0                     # min-SNR weights; null: none
  snr_rule: seed                     # for v_prediction: seed | paper | wonder3d, see loss.py

# Recipe
steps: 30000                         # length of the schedule
epochs: 100                          # the same, where steps is null
batch_size: 32                       # objects a GPU
accumulation: 2                      # gradient accumulation: batches of one optimizer step
total_batch_size: null               # objects of one step on all GPUs together; sets `accumulation` for any number of GPUs
lr: 1.0e-4                           # AdamW
camera_lr: 10.0                      # factor on it for the camera embedding
scale_lr: false                      # multiply lr by the objects of a step
lr_scheduler: constant_with_warmup   # constant | constant_with_warmup | linear | cosine | cosine_with_restarts | polynomial
warmup_steps: 100                    # null: a twentieth of the steps
betas: [0.9, 0.999]
eps: 1.0e-8
weight_decay: 1.0e-2
grad_clip: 1.0                       # global norm of the gradient; 0: no clipping
ema: true                            # moving average of the weights: validated, and written to pipeline/
ema_decay: 0.9999                    # at most; (1 + n) / (10 + n) at first
amp: "on"                            # bf16 | fp16 | off | on: bf16 if the device supports it, else fp16
allow_tf32: true                     # on a GPU, float32 matrix products in TF32: faster, accurate to three digits
bf16_gradients: false                # send gradients between GPUs in 16 bits: half the traffic, for a slow network
checkpointing: true                  # gradient checkpointing: less memory, more time (docs/planning.md)
compile: false                       # torch.compile of the UNet

# Run
workspace: workspace/mvdiff          # config.yaml, log.txt, metrics.jsonl, tb/, checkpoint/, vis/, pipeline/
checkpoint: latest                   # resume from: latest | none (start over; the same command then resumes) | a step | a run's folder or a file
seed: 42                             # of data, initial weights, noise and sampling
max_steps: null                      # stop after this many steps in total; the schedule stays that of `steps`
overfit: false                       # repeat the first step's batches for the whole run, without early stopping: the loss must fall
patience: 0                          # early stopping after this many validations in a row without better weights; 0: never
workers: 8                           # loader processes a GPU
log_every: 50                        # steps; 0: only at the end
save_every: 5000                     # 0 or null: only at the end
validate_every: 1250                 # 0 or null: never, not even at the end
vis_every: 0                         # images between validations, without scores; validations plot them anyway; 0: never
keep_last: 3                         # checkpoints; 0: all
keep_every: 0                        # also keep those whose step is a multiple of this
max_bad_steps: 20                    # stop after this many steps in a row with a non-finite loss or gradient
max_bad_fraction: 0.01               # stop if a larger share of the samples is unreadable
remote_cache: null                   # cache folder for data sets at an address such as s3://; may be deleted at any time
remote_cache_gb: 100                 # size of the cache in GB, for each machine
deterministic: false                 # prefer kernels that sum in a fixed order; slower, and on a GPU still not bit-identical
timeout: 600                         # end the run after this many seconds without progress; 0: never
