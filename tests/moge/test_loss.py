"""loss.py: the losses as one table over a batch of mixed label types."""

import pytest
import torch
from moge_batches import GLOBAL, TABLE, make_batch

from moge import loss as losses
from moge.nets.geometry import depth_to_points


def one(values, i):
    """Image i as a batch of its own."""
    return {name: value[i : i + 1] for name, value in values.items()}


@pytest.mark.expensive
def test_a_mixed_batch_is_the_mean_of_its_images(monkeypatch):
    labels = ["synthetic", "lidar", "synthetic", "lidar"]
    output, batch = make_batch(labels)
    first = lambda truth, reach, radius, n, how: truth["valid"].flatten(1).int().topk(n).indices
    monkeypatch.setattr(losses, "draw_anchors", first)
    found = losses.total_loss(output, batch, TABLE)
    singles = [losses.total_loss(one(output, i), one(batch, i), TABLE) for i in range(4)]
    mean = torch.stack([single["loss"] for single in singles]).mean()
    torch.testing.assert_close(found["loss"], mean)
    for name in ("global", "patch_4", "normal_map", "global.delta"):
        alone = torch.cat([singles[i][name] for i in (1, 3, 0, 2) if name in singles[i]])
        torch.testing.assert_close(found[name], alone, rtol=1e-5, atol=1e-6)
    lidar = singles[1]
    assert set(lidar) == {"loss", "global", "global.truncated_error", "global.delta", "mask_l2"}
    torch.testing.assert_close(lidar["loss"], (lidar["global"] + lidar["mask_l2"])[0])
    assert (singles[0]["scale"] > 0).all()  # of a metric image
    output, batch = make_batch(["synthetic", "synthetic"])
    assert losses.total_loss(output, batch, TABLE)["scale"][1] == 0  # this one is not

    losses.total_loss(output, batch, TABLE)["loss"].backward()
    for name in ("points", "mask_logit", "normal", "metric_scale"):
        assert output[name].grad.isfinite().all() and output[name].grad.any(), name
    assert output["mask"].grad is not None  # whatever the labels: other ranks wait for it


def test_one_table_serves_models_without_a_metric_head():
    output, batch = make_batch(["synthetic"])
    full = losses.total_loss(output, batch, TABLE)
    del output["metric_scale"]
    found = losses.total_loss(output, batch, TABLE)
    assert "scale" in full and "scale" not in found
    assert found["loss"].isfinite()


@pytest.mark.parametrize("hole", ["unknown", "infinite", "one pixel"])
def test_images_without_geometry_give_zero_with_a_graph(hole):
    output, batch = make_batch(["synthetic", "synthetic"])
    batch["depth"][0] = torch.inf if hole == "infinite" else torch.nan
    if hole == "one pixel":
        batch["depth"][0, 20, 30] = 2.0
    batch["normal"][0] = torch.nan
    found = losses.total_loss(output, batch, TABLE)
    found["loss"].backward()
    assert found["loss"].isfinite() and output["points"].grad.isfinite().all()
    assert not output["points"].grad[0].any() or hole == "one pixel"
    assert found["patch_4"][0] == found["normal"][0] == found["normal_map"][0] == 0
    assert found["patch_4.delta"][0].isnan()  # nothing to log
    if hole != "one pixel":
        assert found["global"][0] == 0 and found["global.delta"][0].isnan()


def test_perfect_prediction():
    """Up to scale and z shift: no error, and finite gradients where everything is zero."""
    _, batch = make_batch(["synthetic"])
    K = batch["intrinsics"]
    depth = torch.where(batch["depth"].isfinite(), batch["depth"], 2.0)
    points = ((depth_to_points(depth, K) - torch.tensor([0, 0, 0.4])) / 1.5).requires_grad_()
    table = {"synthetic": {name: TABLE["synthetic"][name] for name in ("global", "patch_4")}}
    found = losses.total_loss({"points": points}, batch, table)
    assert found["global"][0] < 1e-6 and found["patch_4"][0] < 1e-5
    assert found["global.delta"][0] > 0.999
    exact = {"synthetic": {name: TABLE["synthetic"][name] for name in ("normal", "edge")}}
    points = depth_to_points(depth, K).requires_grad_()
    losses.total_loss({"points": points}, batch, exact)["loss"].backward()
    assert points.grad.isfinite().all()


def test_anchors_prefer_thin_structures_and_stay_on_valid_pixels():
    u, v = torch.meshgrid(torch.arange(80.0), torch.arange(60.0), indexing="xy")
    points = torch.stack([u / 40, v / 40, torch.full_like(u, 5.0)])[:, None]
    points[2, 0, :, 38:40] = 2  # a pole in front
    valid = torch.ones(1, 60, 80, dtype=torch.bool)
    valid[0, :20] = False
    truth = {"points": points, "valid": valid}
    torch.manual_seed(0)
    for sampling, low, high in (("importance", 0.06, 1.0), ("uniform", 0.015, 0.035)):
        drawn = losses.draw_anchors(truth, torch.full((1, 60, 80), 0.25), 10, 4000, sampling)[0]
        assert valid.flatten()[drawn].all()
        on_pole = ((drawn % 80 >= 38) & (drawn % 80 < 40)).float().mean()
        assert low < on_pole < high, sampling
    with pytest.raises(ValueError, match="importance or uniform"):
        losses.draw_anchors(truth, torch.ones(1, 60, 80), 10, 1, "random")


@pytest.mark.parametrize(
    "entry, message",
    [
        ({"weight": 1}, r"loss\.lidar\.x needs a weight and a function of .*normal_loss"),
        ({"function": "no_such_loss", "weight": 1}, "needs a weight and a function"),
        ({"function": "normal_loss"}, "needs a weight"),
        (TABLE["synthetic"]["normal"] | {"params": {"beta": 1}}, "normal_loss has no 'beta'"),
        ({**GLOBAL, "params": {"trunk": 1}}, "has no 'trunk'; available: align_resolution"),
    ],
)
def test_table_errors_name_the_entry(entry, message):
    with pytest.raises(ValueError, match=message):
        losses.check_table({"lidar": {"x": entry}}, {"lidar"})


def test_label_types_and_heads_that_are_not_there():
    losses.check_table(TABLE | {"invalid": {}}, {"synthetic", "lidar"})
    for label in ("invalid", "sfm"):
        with pytest.raises(ValueError, match=f"'{label}'"):
            losses.check_table(TABLE | {"invalid": {}}, {label})
    output, batch = make_batch(["synthetic"])
    del output["normal"]
    with pytest.raises(ValueError, match="needs 'normal'"):
        losses.total_loss(output, batch, TABLE)


@pytest.mark.parametrize("function", [losses.normal_loss, losses.edge_loss])
def test_surface_losses_skip_only_the_rough_images_of_a_batch(function):
    out, truth = losses.planes(*make_batch(["synthetic", "synthetic"]))
    both = function(out, truth)["loss"]
    found = function(out, truth | {"is_rough": torch.tensor([True, False])})["loss"]
    assert both.all() and found.tolist() == [0, both[1]]


def test_each_image_has_the_loss_that_it_has_alone():
    term = lambda weight: {"function": "mask_l2_loss", "weight": weight}
    table = {"b": {"mask": term(1), "more": term(2)}, "a": {"mask": term(5)}}
    mask = torch.tensor([0.0, -1, -2])[:, None, None].expand(3, 4, 4)  # errors of 1, 4 and 9
    known = torch.ones(3, 4, 4, dtype=torch.bool)
    batch = {"depth": known.float(), "intrinsics": torch.eye(3).expand(3, 3, 3)}
    batch |= {"depth_mask_fin": known, "depth_mask_inf": ~known, "label_type": ["b", "a", "b"]}
    found = losses.total_loss({"points": torch.ones(3, 4, 4, 3), "mask": mask}, batch, table)
    assert losses.sample_losses(found, batch, table).tolist() == [3, 20, 27]
