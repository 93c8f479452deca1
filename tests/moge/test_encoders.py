"""nets/dinov2.py and nets/timm_vit.py: LoRA takes effect in every family of encoders."""

from functools import partial

import pytest
import timm
import torch
from repetitions import one_of
from torch import Tensor, nn

from common import lora
from moge.nets.dinov2 import PLAIN, REGISTERS, DINOv2
from moge.nets.timm_vit import TimmViT

DINOV2 = {
    "dinov2": PLAIN,
    "dinov2 with registers": REGISTERS,
    "dinov2 with SwiGLU": PLAIN | {"ffn_layer": "swiglufused"},
}
FUSED = "vit_small_patch16_dinov3_qkvb"  # timm reads the weight of its qkv layer
TIMM = [
    "vit_tiny_patch16_224",
    "vit_base_patch16_clip_224",
    "vit_base_patch16_siglip_224",
    "vit_base_patch16_gap_224",
    "vit_base_patch16_rpn_224",
    "vit_base_patch16_xp_224",
    "vit_small_patch16_18x2_224",
    "vit_small_patch14_reg4_dinov2",
    "vit_wee_patch16_reg1_gap_256",
    "vit_pwee_patch16_reg1_gap_256",
    "vit_dwee_patch16_reg1_gap_256",
    "vit_dpwee_patch16_reg1_gap_256",
    "aimv2_large_patch14_224",
    "beit3_base_patch16_224",
    "flexivit_small",
    "deit_tiny_patch16_224",
    "deit_tiny_distilled_patch16_224",
    "deit3_small_patch16_224",
    "vit_small_patch16_dinov3",
    FUSED,
    "vit_small_plus_patch16_dinov3_qkvb",
    "eva_large_patch14_196",
    "eva_giant_patch14_224",
    "eva02_tiny_patch14_224",
    "eva02_base_patch14_224",
    "eva02_base_patch16_clip_224",
    "vit_medium_patch16_rope_reg1_gap_256",
    "vit_pe_core_tiny_patch16_384",
    "vit_pe_spatial_tiny_patch16_512",
    "vit_small_patch16_rope_224",
    "vit_small_patch16_rope_mixed_224",
]


@pytest.fixture(autouse=True)
def narrow_timm(monkeypatch):
    sizes = {"embed_dim": 32, "depth": 2, "num_heads": 2}
    monkeypatch.setattr(timm, "create_model", partial(timm.create_model, **sizes))
    torch.manual_seed(0)


def encoder_of(family: str) -> nn.Module:
    if family in DINOV2:
        return DINOv2(56, 14, 32, 2, 2, **DINOV2[family])
    return TimmViT(f"timm/{family}")


def features(encoder: nn.Module) -> Tensor:
    image = torch.rand(2, 3, 28, 42, generator=torch.Generator().manual_seed(0))
    return encoder.forward_features(image)["x_norm_patchtokens"]


@pytest.mark.parametrize("family", one_of([*DINOV2, *TIMM], "dinov2", FUSED))
def test_every_factor_trains_and_merges(family):
    encoder, merged = encoder_of(family).eval(), encoder_of(family).eval()
    for name, value in encoder.named_parameters():
        if name.endswith(("bias", "gamma", "gamma_1", "gamma_2")):  # which begin near 0
            nn.init.normal_(value)
    before = features(encoder)
    lora.add_lora(encoder, 2, ["*"])
    torch.testing.assert_close(features(encoder), before, atol=1e-4, rtol=1e-4)

    factors = {name: it for name, it in encoder.named_parameters() if it.requires_grad}
    for value in factors.values():
        nn.init.normal_(value, std=0.1)
    after = features(encoder)
    (after * torch.randn_like(after)).sum().backward()
    assert len(factors) >= 8
    assert [name for name, it in factors.items() if it.grad is None or not it.grad.any()] == []
    merged.load_state_dict(lora.merge(encoder.state_dict()))
    torch.testing.assert_close(features(merged), after, atol=1e-4, rtol=1e-4)


def switches(encoder: nn.Module) -> list[bool]:
    return [it.qkv_bias_separate for it in encoder.modules() if hasattr(it, "qkv_bias_separate")]


@pytest.mark.parametrize("family", one_of([FUSED, "eva02_tiny_patch14_224"], FUSED))
def test_attention_without_factors_stays_as_timm_builds_it(family):
    """The other way of adding the bias rounds differently in half precision."""
    encoder = encoder_of(family)
    assert switches(encoder) == switches(timm.create_model(family)) == [False, False]
    lora.add_lora(encoder, 2, ["*.mlp.*", "*.proj", "*.blocks.1.attn.qkv"])
    assert switches(encoder) == [False, True]
