# The second stage of `base`, on top of base.yaml, see base.sh: 3.5 s of CPU time per step.
init: workspace/moge_base
workspace: workspace/moge_encoder
data:
  image_sizes: [[224, 168]]
  samples: null
checkpointing: false
optimizer:
  type: AdamW
  params:
    - {params: {include: ["*"], exclude: ["*backbone.*"]}, lr: 5.0e-4, weight_decay: 0.01}
    - {params: {include: ["*backbone.*"]}, lr: 5.0e-5, weight_decay: 0.01}
lr_scheduler:
  type: LambdaLR
  params: {lr_lambda: "min((epoch + 1) / 30, 1) * max(0.01, min(1, 3 * (1 - epoch / steps)))"}
steps: 1700
validate_every: 150
