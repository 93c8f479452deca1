"""pi3/model.py: sizes, checkpointing, freezing, precision, and Pi3X's metres and conditions."""

import numpy as np
import pytest
import torch
from runs import difference
from tiny_pi3 import CONFIG, NARROW, SIZES, X_SIZES, images, loss_of, tiny, tiny_x
from torch import Tensor

from pi3.inference.network import predict
from pi3.model import Pi3, Pi3X, freeze
from pi3.nets.geometry import make_poses, nearest_rotation
from pi3.nets.given import known_views
from pi3.train import build_optimizer

PHOTOS = list(np.random.default_rng(0).integers(0, 256, (3, 60, 90, 3), np.uint8))


def kept_bytes(model: Pi3) -> int:
    """What the graph of a forward pass and its loss saves."""
    sizes = {}

    def keep(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        sizes[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        loss = loss_of(model(images()))
    del loss
    return sum(sizes.values())


def views_seen_by(module: torch.nn.Module) -> list[int]:
    seen = []
    module.register_forward_pre_hook(lambda _, inputs: seen.append(len(inputs[0])))
    return seen


def test_bad_sizes_are_named():
    for sizes, message in (
        ({"enc_dim": 32}, "enc_dim 32 .* 12"),
        ({"enc_heads": 5}, "enc_dim 48 .* 20"),
        ({"dec_depth": 5}, "in pairs"),
        ({}, "30x42"),
    ):
        with pytest.raises(ValueError, match=message):
            tiny(**sizes)(images(height=30))


class WithSummary(Pi3):
    """Puts one more token before the patches, at the position of the registers."""

    def encode(self, images, given=None):
        patches = super().encode(images, given)
        return torch.cat([patches.mean(1, keepdim=True), patches], 1)

    def rope(self, h, w, head_dim):
        return tuple(torch.cat([table[:1], table]) for table in super().rope(h, w, head_dim))


@torch.no_grad()
def test_decode_takes_the_further_tokens_of_a_subclass_but_no_size_in_pixels():
    model, plain = WithSummary(**SIZES).eval(), tiny().eval()
    assert model.decode(model.encode(images(views=2)), 2, 2, 3).shape[:2] == (2, 5 + 1 + 6)
    with pytest.raises(ValueError, match=r"pixels.*28 and 42"):
        plain.decode(plain.encode(images(views=2)), 2, 28, 42)


def test_every_module_is_called():
    """A hook, a profiler by module, an adapter in place of a layer: all take effect."""
    model = tiny(train_conf=True, use_global_points=True).train()
    leaves = [(name, it) for name, it in model.named_modules() if not list(it.children())]
    calls = {name: views_seen_by(it) for name, it in leaves if list(it.parameters())}
    model(images())
    assert [name for name in calls if not calls[name]] == []


@pytest.mark.expensive
def test_checkpointing_changes_memory_and_nothing_else():
    options = [
        {"checkpointing": False},
        {},
        {"num_dec_blk_not_to_checkpoint": 0},
        {"num_dec_blk_not_to_checkpoint": 0, "checkpoint_heads": True},
    ]
    memory, gradients = [], []
    for chosen in options:
        model = tiny(**chosen).train()
        freeze(model)
        memory.append(kept_bytes(model))
        loss_of(model(images())).backward()
        gradients.append([p.grad for p in model.parameters() if p.requires_grad])
    assert memory == sorted(memory, reverse=True) and len(set(memory)) == len(options)
    assert not any(difference(gradients[0], others) for others in gradients[1:])


def step_of(**options) -> tuple[dict, list[int]]:
    """The loss and gradients of a step, and the decoder blocks that ran only once."""
    torch.manual_seed(0)
    model = Pi3(**NARROW | {"dec_depth": 6}, **options).train()
    calls = [views_seen_by(block) for block in model.decoder]
    loss = loss_of(model(images()))
    loss.backward()
    results = {name: parameter.grad for name, parameter in model.named_parameters()}
    return results | {"loss": loss.detach()}, [i for i, it in enumerate(calls) if len(it) == 1]


def test_the_global_blocks_are_the_first_to_keep_their_activations():
    expected, kept = step_of(checkpointing=False)
    assert kept == [0, 1, 2, 3, 4, 5]
    order = [1, 3, 5, 0, 2, 4]  # the odd blocks attend to all views
    for count in (0, 2, 5, 7):
        found, kept = step_of(num_dec_blk_not_to_checkpoint=count)
        assert kept == sorted(order[:count]) and difference(found, expected) == []


def test_stages_train_their_parts_and_keep_nothing_for_the_rest():
    model = tiny(train_conf=True).train()

    def trained() -> set[str]:
        model.zero_grad()
        loss_of(model(images())).backward()
        return {name.split(".")[0] for name, p in model.named_parameters() if p.grad is not None}

    everything = {name.split(".")[0] for name, _ in model.named_parameters()}
    assert trained() == everything
    freeze(model)
    memory = kept_bytes(model)
    assert trained() == everything - {"encoder"}
    freeze(model, all_but_conf=True)
    assert trained() == {"conf_decoder", "conf_head"}
    assert kept_bytes(model) < memory / 2


def test_parameter_groups():
    with torch.device("meta"):
        model = Pi3()
    freeze(model)
    groups = build_optimizer(model, CONFIG).param_groups
    counts = {group["weight_decay"]: sum(p.numel() for p in group["params"]) for group in groups}
    assert counts == {0.0: 703_576, 0.05: 587_291_648}
    freeze(model, encoder=False)
    rates = {group["lr"] for group in build_optimizer(model, CONFIG).param_groups}
    assert rates == {5e-6, 5e-5}


def test_autocast_keeps_heads_and_geometry_in_float32():
    model = tiny(train_conf=True).eval()
    with torch.no_grad():
        exact = model(images())
        with torch.autocast("cpu", torch.bfloat16):
            out = model(images())
    for name in exact:
        assert out[name].dtype == torch.float32
        assert (out[name] - exact[name]).abs().max() < 0.05 * exact[name].abs().max(), name
    R = out["camera_poses"][..., :3, :3]
    assert torch.allclose(R @ R.mT, torch.eye(3).expand_as(R), atol=1e-6)


@pytest.mark.parametrize("network", ["Pi3", "Pi3X"])
def test_without_gradients_heads_take_32_views_and_give_the_same(network):
    if network == "Pi3":
        model = Pi3(train_conf=True, **NARROW).eval()
    else:
        model = Pi3X(16, 1, (16, 16, 16), conditions=False, **NARROW).eval()
    batch = images(2, 35, 14, 28)
    heads = (model.point_decoder, model.camera_decoder, model.conf_decoder)
    outside = [views_seen_by(head) for head in heads]
    inside = [views_seen_by(head.blocks[0]) for head in heads]
    whole = model(batch)
    with torch.no_grad():
        in_parts = model(batch)
    assert outside == [[70, 70]] * 3 and inside == [[70, 32, 32, 6]] * 3
    torch.testing.assert_close(in_parts, whole, rtol=1e-3, atol=1e-4)


def test_matches_favour_no_view():
    model = tiny(matches=True, dec_dim=24, dec_depth=2).eval()
    x = images()
    poses = model(x)["camera_poses"]
    assert torch.allclose(model(x.flip(1))["camera_poses"].flip(1), poses, atol=1e-5)
    with torch.no_grad():
        model.matches.embed.weight.zero_()
    assert not torch.allclose(model(x)["camera_poses"], poses, atol=1e-3)


def test_a_frozen_encoder_runs_once_for_each_image():
    plain, keeping = tiny().train(), tiny(keep_features=True).train()
    runs = []
    keeping.encoder.blocks[0].register_forward_pre_hook(lambda *_: runs.append(1))
    for x in (images(), images().flip(1)):
        found, expected = (model(x)["camera_poses"] for model in (keeping, plain))
        assert torch.allclose(found, expected, atol=1e-2)
    assert len(runs) == 1


# ------------------------------------------------------------------------------ Pi3X


@pytest.mark.expensive
def test_pi3x_predicts_metres():
    torch.manual_seed(0)
    model = Pi3X(**SIZES, metric_dim=16, metric_heads=2).eval()
    with torch.no_grad():
        out = model(images())
        model.metric_head.bias += 1.0  # one more in the logarithm of the scale
        larger = model(images())
    assert out["conf"].shape == (1, 3, 28, 42, 1)
    assert torch.allclose(out["rays"].norm(dim=-1), torch.ones(1, 3, 28, 42), atol=1e-5)
    factor = torch.tensor(1.0).exp()
    assert torch.allclose(larger["local_points"], factor * out["local_points"], rtol=1e-4)
    moved, place = larger["camera_poses"][..., 3], out["camera_poses"][..., 3]
    assert torch.allclose(moved[..., :3], factor * place[..., :3], rtol=1e-4)


def some_poses(count: int = 3) -> np.ndarray:
    g = torch.Generator().manual_seed(3)
    rotation = nearest_rotation(torch.randn(count, 3, 3, generator=g).double())
    place = torch.randn(count, 3, generator=g, dtype=torch.float64)
    return make_poses(rotation, place).numpy()


def test_known_cameras_count_in_any_frame_and_unit():
    model = tiny_x()
    poses = some_poses()
    plain = model.infer(PHOTOS)["camera_poses"]
    known = model.infer(PHOTOS, poses=poses, given_unit=False)["camera_poses"]
    assert np.abs(known - plain).max() > 1e-3
    moved = some_poses(4)[3] @ poses
    moved[:, :3, 3] *= 1000
    moved[:, :3, 3] += 1e6  # map coordinates
    again = model.infer(PHOTOS, poses=moved, given_unit=False)["camera_poses"]
    assert np.allclose(again, known, atol=1e-4)
    given = known_views([(60, 90)] * 3, (42, 28), poses=poses)._replace(keeps_unit=False)
    batch = torch.from_numpy(model.views_of(PHOTOS)[0]).permute(0, 3, 1, 2)[None] / 255
    rounded = predict(model, batch, torch.bfloat16, given)["camera_poses"][0]
    assert (rounded - torch.from_numpy(known)).abs().max() < 0.05
    alone = model.infer(PHOTOS, poses=[None, poses[1], None], given_unit=False)["camera_poses"]
    assert np.allclose(alone, plain, atol=1e-6)


def test_given_depth_or_poses_set_the_unit():
    model = tiny_x()
    depth = np.full((30, 45), 7.5)  # of half the images' size
    depth[:10] = np.nan
    out = model.infer(PHOTOS, depths=[None, depth, None])
    assert np.median(out["local_points"][1, 20:, :, 2]) == pytest.approx(7.5, rel=0.3)
    free = model.infer(PHOTOS, depths=[None, depth, None], given_unit=False)
    scale = out["metric"] / free["metric"]
    for name in ("local_points", "points"):
        assert np.allclose(out[name], scale * free[name], rtol=1e-4), name
    assert np.allclose(out["camera_poses"][:, :3, 3], scale * free["camera_poses"][:, :3, 3])
    poses = some_poses()
    found = model.infer(PHOTOS, poses=poses)["camera_poses"][:, :3, 3]
    distance = lambda places: np.linalg.norm(places[:, None] - places, axis=-1).ravel()
    given, found = distance(poses[:, :3, 3]), distance(found)
    assert given @ found == pytest.approx(found @ found, rel=1e-3)  # the best fit of their scale


def test_conditions_need_their_layers():
    with pytest.raises(ValueError, match="conditioning layers"):
        Pi3X(**X_SIZES, conditions=False).infer(PHOTOS, poses=some_poses())
