# The second training stage of `base`, see base.sh: LoRA adapters in all linear layers, including the encoder's.
init: workspace/pi3_base
workspace: workspace/pi3_lora
freeze_encoder: false
keep_features: false
lora: 8
lora_layers: ["*"]
data: {replay: 0.4}
loss: {points: 4.0}
epochs: 15
lr: 5.0e-4
encoder_lr: 5.0e-4
