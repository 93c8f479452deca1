"""training/preserve.py and validation.py: a fine-tuning keeps what its data cannot judge, and its
weights score as the run reported.
"""

import json
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from moge_runs import V1
from moge_runs import images as images
from moge_runs import init as init
from repetitions import repetition
from runs import checkpoint, log_of, metrics, same_end, script

from common.files.depth import write_depth
from common.weights import read_weights
from moge import loss, options, readers, weights
from moge.model import EncoderV2
from moge.training import preserve

OWN = """--config moge/configs/own.yaml data.image_sizes=[[56,42]] data.check=false workers=0
    accumulation=1 batch_size=1 log_every=1 val.drawn=0 checkpointing=false"""
ALL = ["mask", "normal", "metric_scale"]


def test_only_outputs_of_the_network_can_be_preserved():
    cfg = options.parse(["preserve=[normal]"])
    with pytest.raises(ValueError, match=r"outputs \(mask\)"):
        preserve.protected_outputs(weights.build(V1), None, cfg, {}, None)


def test_the_preserving_losses():
    torch.manual_seed(0)
    first = {"points": torch.rand(1, 4, 4, 3) + 1, "mask": torch.ones(1, 4, 4)}
    first |= {"normal": torch.eye(3)[0].expand(1, 4, 4, 3), "metric_scale": torch.tensor([2.0])}
    out = {"mask": first["mask"] / 2, "normal": first["normal"].roll(1, -1)}
    out["points"] = 4 * first["points"] + torch.tensor([0, 0, 5.0])
    for scale, expected in ((0.5, 0.0), (0.5 * np.e, 1.0)):  # the first: the same metres
        found = loss.preserving_losses(out | {"metric_scale": torch.tensor([scale])}, first, ALL)
        assert [value.item() for value in found.values()] == pytest.approx(
            [0.25, 2, expected], abs=1e-5
        )


@pytest.fixture(scope="module")
def lidar(images, tmp_path_factory):
    """The generated images with depth in a tenth of the pixels, and none from the sky."""
    root = shutil.copytree(images, tmp_path_factory.mktemp("lidar") / "set")
    rng = np.random.default_rng(0)
    for path in sorted(root.rglob("depth.png")):
        depth = readers.read_depth(path)
        is_hit = np.isfinite(depth) & (rng.random(depth.shape) < 0.1)
        write_depth(path, np.where(is_hit, depth, np.nan))
    return root


def fine_tune(init: str | Path, data: Path, workspace: Path, *words: str) -> str:
    places = [f"init={init}", f"data.datasets.0.path={data}", f"workspace={workspace}"]
    # Aligning the published numbers of points would take a third of the time
    label = "lidar" if "data.datasets.0.label_type=lidar" in words else "sfm"
    coarse = f"loss.{label}.global.params.align_resolution=16"
    return script("moge/train.py", *OWN.split(), coarse, *places, *words)


@pytest.mark.expensive
def test_a_preserved_mask_stays_as_it_is(lidar, tmp_path):
    words = ("data.replay=0", "val.datasets=[]", "max_steps=2", "ema=false", "preserve=mask")
    output = fine_tune("small", lidar, tmp_path, *words, "optimizer.params.0.weight_decay=0")
    assert "not training mask" in output
    before, after = read_weights(weights.SMALL)[0], checkpoint(tmp_path, 2)["model"]
    for name, is_trained in (("0.0.weight", True), ("1.0.weight", False)):  # points, mask
        key = f"head.output_block.{name}"
        assert torch.equal(before[key].float(), after[key]) != is_trained


@pytest.mark.expensive
def test_a_run_with_a_teacher_resumes_without_its_init(init, lidar, tmp_path):
    words = ("data.datasets.0.label_type=lidar", "val.datasets=[]", "steps=3")
    output = fine_tune(init, lidar, tmp_path / "whole", *words)
    assert "no gradient reaches" not in output
    rows = metrics(tmp_path / "whole")
    for name in ALL:
        assert rows[1][f"loss/preserve_{name}"] < 1e-12 < rows[3][f"loss/preserve_{name}"]
    fine_tune(init, lidar, tmp_path / "parts", *words, "max_steps=2")  # the first loss is 0
    init.unlink()
    fine_tune(init, lidar, tmp_path / "parts", *words)
    same_end(tmp_path / "whole", tmp_path / "parts", 3)


@pytest.mark.expensive
def test_a_resumed_run_keeps_training_its_mask(lidar, tmp_path):
    """It began without `preserve`, as the runs of 0.9 did."""
    words = ("data.replay=0", "val.datasets=[]")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(preserve, "_outputs_to_protect", lambda *arguments: [])
        fine_tune("small", lidar, tmp_path, *words, "max_steps=1")
    assert "distilling" not in fine_tune("small", lidar, tmp_path, *words, "max_steps=2")
    assert metrics(tmp_path)[2]["loss/mask_l2"] > 0


def test_an_image_without_sky_only_closes_holes():
    depth = torch.tensor([[[1, 1, torch.nan, torch.inf]], [[1, 1, torch.nan, 1]]])
    batch = {"depth": depth, "depth_mask_fin": ~depth.isinf(), "depth_mask_inf": depth.isinf()}
    out = {"mask": torch.tensor([0.9, 0.2, 0.2, 0.9]).expand(2, 1, 4)}
    valid = loss.with_sky_protected(out, batch)["trained_as_valid"]
    assert valid[:, 0].int().tolist() == [[1, 1, 1, 0], [0, 1, 0, 0]]


@pytest.mark.expensive
@pytest.mark.parametrize("term, is_held", [("mine", True), ("mask_l2", False)])
def test_an_own_loss_gets_all_labels(term, is_held, lidar, tmp_path, monkeypatch):
    """And if it replaces the mask's loss, no teacher works against it."""
    shares = []

    def my_loss(out, truth):
        shares.append((truth["depth_mask_fin"].sum() / truth["valid"].sum()).item())
        return {"loss": out["mask"].mean((1, 2))}

    monkeypatch.setitem(loss.LOSSES, "my_loss", my_loss)
    mine = f"loss.sfm.{term}={{function: my_loss, weight: 1}}"
    fine_tune("small", lidar, tmp_path, "data.replay=0", "val=null", "max_steps=1", mine)
    assert shares == [1]
    assert ("loss/preserve_mask" in metrics(tmp_path)[1]) == is_held


@pytest.mark.expensive
def test_labels_train_wherever_an_image_has_them(init, lidar, images, tmp_path):
    words = "data.datasets.0.depth_unit=1 val.datasets=[] steps=8 data.replay=0.5"
    words += """ loss.sfm.patch_4.params.num_patches=4
        loss.sfm.patch_16.params.num_patches=4"""
    fine_tune(init, images, tmp_path, *words.split(), f"data.replay_from={lidar}")
    rows = [metrics(tmp_path)[step] for step in range(1, 9)]
    kinds = {(row.get("loss/preserve_normal", 0) > 0, row["loss/metric_scale"] > 0) for row in rows}
    # A random network's points may not align, which leaves no scale to learn
    assert kinds - {(False, False)} == {(True, False), (False, True)}
    assert "preserve: null" in (tmp_path / "config.yaml").read_text()


@pytest.mark.expensive
def test_the_teacher_shares_frozen_weights_and_stored_features(init, lidar, tmp_path, monkeypatch):
    calls = []
    layers = EncoderV2.layers

    def counted(encoder, image):
        calls.append(encoder.backbone.cls_token)
        return layers(encoder, image)

    monkeypatch.setattr(EncoderV2, "layers", counted)
    words = "val.datasets=[]", "steps=2", "freeze_encoder=true", "low_resolution_training_steps=2"
    fine_tune(init, lidar, tmp_path / "computed", *words)
    assert len(calls) == 2  # once a step, for both networks
    fine_tune(init, lidar, tmp_path / "kept", *words, "checkpointing=features", "data.samples=1")
    assert len(calls) == 3


def drift(model, first, data: Path) -> tuple[float, float]:
    """Of the normals in degrees, and of the logarithm of the scene's size in metres."""
    image = readers.read_instance(data / "val/0000")["image"]
    image = torch.from_numpy(image).permute(2, 0, 1)[None] / 255
    with torch.no_grad():
        now, then = model(image, 20), first(image, 20)
    cosine = (now["normal"] * then["normal"]).sum(-1).clamp(-1, 1)
    sizes = [it["metric_scale"] * it["points"][..., :2].norm(dim=-1).median() for it in (now, then)]
    return cosine.acos().rad2deg().mean().item(), (sizes[0] / sizes[1]).log().abs().item()


@pytest.mark.slow
def test_the_teacher_holds_normals_and_scale(init, lidar, tmp_path):
    """The scale needs that many steps to drift by more than Adam makes it jitter."""
    words = ["data.datasets.0.label_type=lidar", "val.datasets=[]", "steps=100", "batch_size=2"]
    words += ["optimizer.params.0.lr=3e-4", "loss.lidar.global.params.align_resolution=8"]
    words += ["loss.lidar.patch_4.params={level: 4, align_resolution: 4, num_patches: 2}"]
    fine_tune(init, lidar, tmp_path / "held", *words)
    fine_tune(init, lidar, tmp_path / "free", *words, "preserve=[]")
    first = weights.load_model(init)
    held, free = (drift(weights.load_model(tmp_path / it), first, lidar) for it in ("held", "free"))
    assert held[0] < free[0] / 2 and held[1] < free[1] / 2


def evaluated(workspace: Path, *more: str | Path) -> list[str]:
    """The output of each command that the run has printed for its evaluation."""
    commands = re.findall("^Evaluate: python (.*)", log_of(workspace), re.MULTILINE)
    return [script(*shlex.split(command), *more) for command in commands]


@repetition  # of the test of all five, with a size and a limit
def test_the_printed_command_gives_the_best_score(images, tmp_path):
    words = ("data.replay=0", "val.keep=off", "val.images=1", "val.datasets.0.width=56", "steps=2")
    fine_tune("small", images, tmp_path, *words, "val.datasets.0.height=42")
    assert "--split .val.txt --width 56 --height 42 --limit 1" in log_of(tmp_path)
    (output,) = evaluated(tmp_path, "--out", tmp_path / "scores.json")
    assert "num_tokens 48 (from the weights)" in output and "WARNING" not in output
    (row,) = json.loads((tmp_path / "scores.json").read_text())["per_image"]
    best = metrics(tmp_path)[read_weights(tmp_path)[1]["step"]]
    assert row["depth_scale_invariant.rel"] == pytest.approx(best["val/depth_scale_invariant.rel"])

    assert "num_tokens 12 (option)" in evaluated(tmp_path, "--num_tokens", "12")[0]


@pytest.mark.expensive
def test_the_printed_command_scores_sets_that_only_a_file_can_describe(images, tmp_path):
    sets = "{name: a, path: null, split: .val.txt, subset: 2}"
    sets += ", {name: b, path: null, split: .val.txt, drop_max_depth: 2.0}"
    words = ("data.replay=0", "val.keep=off", "steps=1", f"val.datasets=[{sets}]")
    fine_tune("small", images, tmp_path, *words)
    evaluated(tmp_path, "--out", tmp_path / "scores.json")
    results = json.loads((tmp_path / "scores.json").read_text())["results"]
    best = metrics(tmp_path)[read_weights(tmp_path)[1]["step"]]
    key = "depth_scale_invariant.rel"
    for name, tag in (("a", f"val/a/{key}"), ("b", f"val/b/{key}"), ("mean", f"val/{key}")):
        assert results[name]["best"][key] == pytest.approx(best[tag])
