# Twelve synthetic data sets, concatenated: the mix behind WAFT-Stereo's published models. Each is sampled
# in proportion to its size. Remove the ones you do not have; everything else is as in default.yaml.
# torchrun --nproc_per_node 8 stereo/train.py --config stereo/configs/mix.yaml --total_batch_size 128
data:
  datasets:
    - {name: sceneflow, path: data/sceneflow, format: sceneflow, weight: pairs}
    - {name: sceneflow_clean, path: data/sceneflow, format: sceneflow_clean, weight: pairs}
    - {name: tartanair, path: data/tartanair, format: tartanair, weight: pairs}
    - {name: crestereo, path: data/crestereo, format: crestereo, weight: pairs}
    - {name: fsd, path: data/fsd, format: folder, weight: pairs}
    - {name: sintel, path: data/sintel, format: sintel, weight: pairs}
    - {name: fallingthings, path: data/fallingthings, format: fallingthings, weight: pairs}
    - {name: vkitti2, path: data/vkitti2, format: vkitti2, weight: pairs}
    - {name: unrealstereo4k, path: data/unrealstereo4k, format: unrealstereo4k, weight: pairs,
       exclude: ["00008"]}
    - {name: wmgstereo, path: data/wmgstereo, format: wmgstereo, weight: pairs}
    - {name: hrvs, path: data/hrvs, format: middlebury, weight: pairs}
    - {name: spring, path: data/spring, format: spring, weight: pairs, exclude: ["0041"]}
    - {name: tartanground, path: data/tartanground, format: tartanground, weight: pairs}
val:
  # Also excluded from training: scene 00008 of UnrealStereo4K, and all of Booster. Their images are large:
  # evaluate them with eval.py and --scale or --hiera.
  datasets:
    - {name: spring, path: data/spring/train/0041, format: spring}
workspace: workspace/stereo_mix
