"""Tiny networks of MoGe 1 and 2."""

ENCODER = {"embed_dim": 48, "depth": 3, "num_heads": 2, "img_size": 56}
HEAD = {"dim_res_blocks": [32, 32, 32], "num_res_blocks": [0, 1, 0], "resamplers": "bilinear"}
V1 = {
    "encoder": "dinov2_vits14",
    "encoder_options": ENCODER,
    "intermediate_layers": [0, 1],  # the third block does not run
    "dim_proj": 32,
    "dim_upsample": [32, 32],
    "remap_output": "exp",
    "num_tokens_range": [12, 30],
}

V2 = {
    "encoder": {
        "backbone": "dinov2_vits14",
        "encoder_options": ENCODER,
        "intermediate_layers": [0, 1],
        "dim_out": 32,
    },
    "neck": {**HEAD, "dim_in": [34, 2, 2], "dim_out": None},
    "points_head": {**HEAD, "dim_in": [32, 32, 32], "dim_out": [None, None, 3]},
    "mask_head": {**HEAD, "dim_in": [32, 32, 32], "dim_out": [None, None, 1]},
    "normal_head": {**HEAD, "dim_in": [32, 32, 32], "dim_out": [None, None, 3]},
    "scale_head": {"dims": [48, 16, 1]},
    "remap_output": "exp",
    "num_tokens_range": [12, 30],
}
