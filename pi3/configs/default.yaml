# Pi3: every option, with the values of stage 1, lowres. `python pi3/train.py --help all` prints this file.
# The stages, in order: train_pi3_lowres.yaml, train_pi3_highres.yaml, train_pi3_conf.yaml.
# Out of memory? Lower batch_size, then data.pixel_count_range, then model.num_dec_blk_not_to_checkpoint;
# on several GPUs take parallel: fsdp as well.

name: pi3_lowres                     # of the run
workspace: null                      # config.yaml, log.txt, metrics.jsonl, tb/, checkpoint/, vis/; null: outputs/NAME

data:
  weights:                           # share of the samples; 0: none
    tartanair: 8000.0
    scannet: 20000.0
    co3d: 10000.0
    wai: 0.0
    vggt_omega: 0.0
    sintel: 0.0
    seven_scenes: 0.0
    nrgbd: 0.0
    dtu: 0.0
    eth3d: 0.0
    re10k: 0.0
    folder: 0.0
  tartanair:                         # ENV/ENV/{Easy,Hard}/P000/{image_left,depth_left,pose_left.txt}
    root: null
    exclude: null                    # file with sequences not to train on, as `tools/data.py check --exclude` writes it
    test_root: null                  # sequences to validate on; null: those of root
  scannet:                           # scene0000_00/{color,depth,pose,intrinsic}; scenes above 660 are the test split
    root: null
    exclude: null
  co3d:                              # CATEGORY_{train,test}.jgz and CATEGORY/SEQUENCE/{images,depths,masks}
    root: null
    exclude: null
    mask_bg: rand                    # mask the background: on | off | rand: in half of the samples
    metres: false
  wai:                               # SCENE/scene_meta.json, or SET/SCENE/...: 15 public sets, by map-anything's converters
    root: null
    exclude: null
    test_root: null                  # scenes to validate on; null: those of root
    scenes: null                     # file with the names of the scenes to use, one a line; null: all
    test_scenes: null                # the same for validation; null: as `scenes`
    depth: null                      # modality; null: depth, rendered_depth or pred_depth/mvsanywhere
    masks: null                      # modalities that say where depth is used; null: those of the published training; []: none
    half_pixel: false                # as in data.folder
    z_far: null                      # ignore depth from this value on; 0: use all; null: 80 m for rendered sets with a sky
    has_normals: null                # the depth is smooth enough to train normals; null: by the set's name
    metres: null                     # lengths are metres, from which Pi3X learns its scale; null: as scene_meta.json says
  vggt_omega:                        # SCENE/{image_names.json,cam_from_worlds.npy,intrinsics.npy,images,depths}, or SET/SCENE/...
    root: null
    exclude: null
    test_root: null
    scenes: null
    test_scenes: null
    masks: null                      # folder in each scene, its images are 0 where depth is not valid
    frame_window: 80                 # the next view is sampled from this many neighbours in ranking.npy; uCO3D: 256
    z_far: null                      # null: all depth is used; uCO3D: 256
    has_normals: false
    metres: false
  sintel:                            # training/{final,depth,camdata_left}/; this and the next five as in docs/benchmarks.md
    root: null
    exclude: null
    test_root: null
  seven_scenes:                      # SCENE/seq-01/; TrainSplit.txt and TestSplit.txt give the splits
    root: null
    exclude: null
  nrgbd:                             # SCENE/{images,depth,poses.txt}
    root: null
    exclude: null
    test_root: null
  dtu:                               # scan1/{images,depths,binary_masks,cams}
    root: null
    exclude: null
    test_root: null
  eth3d:                             # SCENE/{images,ground_truth_depth,dslr_calibration_jpg}
    root: null
    exclude: null
    test_root: null
  re10k:                             # {train,test}/SEQUENCE.txt and SEQUENCE/images; poses without depth
    root: null
  folder:                            # your own: NAME/{color,depth,pose}/X.*, NAME/intrinsics.txt
    root: null                       # or your data set class, FILE.py:NAME, as for every root and test_root: formats/user_class.py
    exclude: null
    test_root: null                  # sequences to validate on; null: those of root
    depth_scale: 1000.0              # depth units per metre in 16-bit files
    pose_scale: 1.0                  # units of the poses per metre
    poses: camera_to_world           # or world_to_camera
    axes: opencv                     # of the cameras: opencv | opengl (also ARKit, Blender, NeRF) | ros | ned
    half_pixel: false                # intrinsics: the first pixel's centre is at (0.5, 0.5), as in COLMAP, not at (0, 0)
    camera: null                     # its name, where the camera file describes several that fit the images
    z_far: null                      # ignore depth from this many metres on; null: use all
    has_normals: true                # the depth is smooth enough to train normals
    metres: null                     # as of `wai`; null: unless `convert` has made the sequence of images alone
  image_num_range: [2, 24]           # views of a sample; sampled for each step, as is the image size
  resolution: [224, 224]             # width and height; null: sampled from the two ranges below
  pixel_count_range: [100000, 255000]
  aspect_ratio_range: [0.5, 2.0]     # width / height
  num_resolution: -1                 # number of sizes to sample from, new ones in each epoch; -1: all multiples of 14
  match_aspect: false                # keep only the number of pixels of these sizes, and take the aspect ratio from the data, as infer.py
                                     # does. A resolution or aspect_ratio_range on the command line or in a later file turns it off
  whole_frame: false                 # where a view cannot show all of a frame, cut it anywhere; false: around the principal point
  augment: true                      # crops, colours, JPEG artefacts, blur
  aug_focal: 0.9                     # each view keeps 0.9 to 1 of the field of view; 0: all of it
  aug_crop: 16                       # each view is resized to up to 16 pixels more than needed; 0: off
  check: true                        # before training, test in some sequences that poses and depth fit together
  replay: 0.0                        # share of the samples that come from other data, so that a model keeps what it knows
  replay_from: generated             # generated sequences | a folder like that of `folder` | FILE.py:NAME

val:
  samples:                           # validation samples of each data set; the same every time
    tartanair: 0
    scannet: 2000
    co3d: 2000
    wai: 0
    vggt_omega: 0
    sintel: 0
    seven_scenes: 0
    nrgbd: 0
    dtu: 0
    eth3d: 0
    re10k: 0
    folder: 0
  image_num: 8                       # views of a sample
  resolution: []                     # width and height; []: those of data.resolution, or 518 x 336, adapted by data.match_aspect
  drawn: 4                           # samples of the first set that are plotted at every validation
  first: null                        # score before the first step too, and tell at the end what was gained;
                                     # null: where the run starts from weights (init)
  keep: auto                         # score also what the weights were trained on: generated scenes | off | a folder or class as of data.folder;
                                     # auto: generated, if init is small
  keep_within: 0.05                  # the best weights may be worse there by this share

model:
  network: pi3                       # pi3 | pi3x: lengths in metres, and known cameras and depth beside the images
  metric_dim: 512                    # Pi3X: width and heads of the transformer that finds the metric scale
  metric_heads: 8
  conv_widths: [256, 128, 64]        # Pi3X: of the convolutional heads
  enc_dim: 1024                      # encoder: width, depth, heads
  enc_depth: 24
  enc_heads: 16
  enc_registers: true                # DINOv2 with registers
  enc_num_registers: 4               # and how many
  enc_ffn: mlp                       # mlp | swiglufused, as in ViT-g
  enc_mlp_ratio: 4.0
  encoder: null                      # timm/NAME instead of a DINOv2. `encoder_weights` sets this and all enc_*
  dec_dim: 1024                      # decoder
  dec_depth: 36
  dec_heads: 16
  head_dim: 1024                     # transformers of the heads
  head_depth: 5
  head_heads: 16
  point_out: 1024                    # output width of those for points and confidence
  camera_dim: 512                    # and for cameras
  pos_img_size: 518                  # side of the images that the encoder's position embedding is for
  train_conf: false                  # with the confidence head
  use_global_points: false           # with a head for points in the first view's frame: no longer permutation-equivariant
  matches: false                     # show the decoder where patches lie in the other views: for small networks
  rope_base: 100.0                   # frequency of the rotary position embedding
  rope_angles: float32               # activation: rounded to 16 bits, as in the official code
  num_dec_blk_not_to_checkpoint: 4   # with `checkpointing`, the first decoder blocks keep their activations: a LARGER number needs MORE memory
  checkpoint_heads: false            # with `checkpointing`, also recompute the activations of the heads
num_dec_blk_to_checkpoint: null      # alternative to the former, the number of decoder blocks that recompute theirs: a LARGER number needs LESS memory

conditions:                          # what the training tells Pi3X beside the images
  plain: 0.5                         # share of the samples with images alone
  depths: 0.3                        # in the others, share of the views whose depth is given
  rays: 0.5                          # or intrinsics
  poses: 0.2

loss:                                # weights
  points: 1.0
  normals: 1.0
  translation: 10.0                  # of relative poses
  rotation: 0.1
  global_points: 1.0
  confidence: 0.05
  rays: 1.0                          # here and below: of Pi3X, which has no term `points`
  depth: 1.0
  given_depth: 1.0                   # where the depth was given to the network
  given_translation: 10.0            # between views whose poses were given
  given_rotation: 0.1
  metric: 1.0                        # the scale that makes metres
conf_target: threshold               # what the confidence learns: threshold, is the error of a point below 0.02; or exp(-50 error), as always with Pi3X
sky:
  ckpt: ckpts/segformer.b0.512x512.ade.160k.pth  # SegFormer, which finds the sky, where confidence is 0; null: there is none
  normalize: true                    # false: it sees the images as in the official code, not as it was trained

# Recipe
load_vggt: true                      # encoder and decoder start from VGGT-1B; false: from random values
vggt_path: null                      # its file; null: ckpts/VGGT-1B/model.safetensors, or else it is fetched, 5 GB
encoder_weights: null                # with load_vggt false: any DINOv2, such as facebook/dinov2-small, or timm/NAME (docs/fine-tuning.md)
freeze_encoder: true
keep_features: false                 # run a frozen encoder once for each image, needs data.augment false; up to 4 GB of memory
conf_freeze: true                    # with model.train_conf: train only the confidence head
conf_init: random                    # if `init` has no confidence head: random | point_decoder: a copy of the point head's
steps: null                          # length of the schedule; null: epochs x iters_per_epoch
epochs: 80
iters_per_epoch: 800
batch_size: 64                       # IMAGES a GPU: as many samples as fit
accumulation: 1                      # gradient accumulation: batches of one optimizer step
total_batch_size: null               # images, at most, of one step on all GPUs together; sets `accumulation` for any number of GPUs
lr: 5.0e-5                           # AdamW; a cosine to lr / 100000
encoder_lr: 5.0e-6                   # needs freeze_encoder: false
weight_decay: 0.05                   # not on biases and other vectors
betas: [0.9, 0.999]
cycle_momentum: true                 # the first beta goes from 0.85 to 0.95 instead, as in the published runs
grad_clip: 1.0                       # global norm of the gradient; 0: no clipping
clip_loss: 10.0                      # a batch with a larger loss gives no gradient: raise it with the weights in `loss`
amp: bf16                            # bf16 | fp16 | off
allow_tf32: false                    # on a GPU, float32 matrix products in TF32: faster if amp is off, accurate to three digits
bf16_gradients: false                # send gradients between GPUs in 16 bits: half the traffic, for a slow network
checkpointing: true                  # gradient checkpointing: less memory, more time (docs/planning.md)
compile: false                       # torch.compile of the transformer blocks
parallel: ddp                        # several GPUs: ddp | fsdp, which splits weights, gradients and optimizer among them

# Run
checkpoint: latest                   # resume from: latest | none (start over; the same command then resumes) | a step | a run's folder or a file
auto_resume: true                    # false: checkpoint none
init: null                           # weights to start from: small | base | official | owner/name on Hugging Face | a file | a run's folder
init_section: auto                   # the section of own.yaml to apply: small | base | none | auto: the model that `init` descends from
init_allow: []                       # parts that may be new or left over in `init`, or of another shape: names such as my_head, or patterns
preserve: null                       # outputs that stay as in `init`: confidence, whose head is then frozen, and Pi3X's metric_scale, for
                                     # which a frozen copy of the network is the target, at the cost of a forward pass and its memory.
                                     # null: those that the data cannot supervise, as nothing marks the sky or it has no unit; []: none
lora: null                           # fine-tune only LoRA factors of this rank, such as 8; all else is frozen
lora_layers: ["*"]                   # the linear layers that get them, by name
seed: 666                            # of data and initial weights
max_steps: null                      # stop after this many steps in total; the schedule stays the same
overfit: false                       # repeat the first step's batches for the whole run, without early stopping: the loss must fall
patience: 0                          # early stopping after this many validations in a row without better weights; 0: never
workers: 16                          # loader processes a GPU
log_every: 10                        # steps; 0: only at the end
save_every: null                     # 0: only at the end; null: every `ckpt_interval` epochs
ckpt_interval: 1                     # epochs
validate_every: null                 # 0: only at the end; null: once an epoch
vis_every: 800                       # images of predictions; 0: never
keep_last: 3                         # checkpoints; 0: all
keep_every: 0                        # also keep those whose step is a multiple of this
max_bad_steps: 20                    # stop after this many steps in a row with a non-finite loss or gradient
max_bad_fraction: 0.01               # stop if a larger share of the samples is unreadable
remote_cache: null                   # cache folder for data sets at an address such as s3://; may be deleted at any time
remote_cache_gb: 100                 # size of the cache in GB, for each machine
deterministic: false                 # prefer kernels that sum in a fixed order; slower, and on a GPU still not bit-identical
timeout: 600                         # end the run after this many seconds without progress; 0: never
