# The last stage of `base`, on top of base.yaml, see base.sh: LoRA adapters in the encoder, and random
# camera roll. 5 to 7 s of CPU time per step. The encoder is frozen on purpose, so the warning that
# lora_layers matches only frozen layers is expected.
init: workspace/moge_last
workspace: workspace/moge_lora
data:
  datasets:
    - {name: rooms, path: data/base/rooms, index: .train.txt, label_type: synthetic, weight: 2.0}
    - {name: streets, path: data/base/streets, index: .train.txt, label_type: synthetic, weight: 1.0}
  image_sizes: [[224, 168], [224, 168], [336, 112]]
  roll: 20.0
  samples: null
lora: 8
lora_layers: ["*backbone*"]
checkpointing: false
optimizer:
  type: AdamW
  params:
    - {params: {include: ["*"]}, lr: 3.0e-4, weight_decay: 0.01}
steps: 1000
low_resolution_training_steps: 500
seed: 5
validate_every: 0
