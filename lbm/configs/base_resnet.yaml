# The second training stage of `base`, see base.sh
init: workspace/lbm_base_2
init_allow: [backbone.layer*, backbone.proj*, backbone.fusion]  # the narrow backbone is replaced
resnet18: timm/resnet18.a1_in1k  # from Hugging Face, 47 MB
trained_stages: 0
data: {aug_scale: 0.5, replay: 0.1}
model: {input_size: [256, 320], backbone_dim: 256}
epochs: 4
workspace: workspace/lbm_resnet
