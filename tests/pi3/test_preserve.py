"""pi3/training/preserve.py: a fine-tuning keeps the outputs that its data cannot judge."""

from unittest import mock

import numpy as np
import pytest
import street
import torch
from pi3_drive import GRID, Drive
from pi3_drone import SIZE, as_folder, flight
from pi3_runs import JOINT, fit, save_x
from pi3_scenes import small_scenes
from pi3_walks import walk, write_sequence
from repetitions import long_only
from runs import ROOT, checkpoint, metrics, run, same_end, script
from tiny_pi3 import WIDTHS

from common import optim
from common.config import Config
from common.weights import read_weights
from pi3.model import Pi3
from pi3.nets.dinov2 import DINOv2
from pi3.training import preserve

pytestmark = pytest.mark.usefixtures("run_opencv_once")


def test_the_preserved_scale_is_the_teachers_size_of_the_scene():
    metric = torch.tensor([2.0, 2.0], requires_grad=True)
    points = torch.ones(2, 1, 2, 2, 3, requires_grad=True)
    out = {"metric": metric, "local_points": points * metric.view(2, 1, 1, 1, 1)}
    first = {"local_points": torch.full((2, 1, 2, 2, 3), 2 * np.e)}
    mask = torch.tensor([True, False]).view(2, 1, 1, 1).expand(2, 1, 2, 2)
    loss = preserve._scale_errors(out, first, mask).mean()
    loss.backward()
    assert loss.item() == pytest.approx(1) and points.grad is None
    torch.testing.assert_close(metric.grad, torch.tensor([-0.5, -0.5]))


def test_the_preserved_scale_ignores_the_sky():
    """The student differs from its teacher only in the sky, which is twice as far. Of two scenes
    the first has no depth.
    """
    drive = Drive(street.drive(2), is_metric=True, scales=(1.0,))
    first = {name: torch.cat([it, it]) for name, it in drive.predict([0, 1], GRID).items()}
    sky = torch.from_numpy(drive.stack("sky"))
    out = first | {"local_points": first["local_points"] * (1 + sky[..., None])}
    batch = {"images": torch.zeros(2), "mask": torch.stack([torch.zeros_like(sky), ~sky])}
    sizes = [it["local_points"][0].norm(dim=-1).mean() for it in (out, first)]
    over_all_pixels = (sizes[0] / sizes[1]).log().square().item() / 2
    assert over_all_pixels > 1e-3
    loss = preserve.Teacher(None).loss(out, first, batch).item()
    assert loss == pytest.approx(0, abs=1e-5)


@pytest.mark.parametrize("factor", [0.8, 1, 1.25])
def test_the_teachers_far_points_do_not_decide_the_scale(factor):
    view = street.view(*SIZE)
    points = lambda far: torch.tensor(view.rays * view.depth.clip(max=far)[..., None])[None, None]
    mask = torch.tensor(~view.sky)[None, None]
    initial = {"local_points": points(500), "conf": torch.ones(*mask.shape, 1)}
    teacher = preserve.Teacher(None, only_unlabelled=True)
    out = {"metric": torch.tensor([3.0]), "local_points": factor * points(street.FAR)}
    for in_metres, expected in ((False, np.log(factor) ** 2), (True, 0)):
        batch = {"images": mask, "mask": mask, "in_metres": torch.tensor([in_metres])}
        assert teacher.loss(out, initial, batch) == pytest.approx(expected, abs=1e-6)


@pytest.mark.expensive
def test_the_confidence_is_frozen_and_the_scale_distilled(tmp_path):
    root, x = write_sequence(tmp_path / "data", walk(8)[:4]), save_x(tmp_path)
    words = *JOINT, f"init={x}", "data.folder.metres=false", "val.samples.folder=0"
    output = fit(root, tmp_path / "run", *words)
    assert "freezing the confidence" in output and "distilling metric_scale" in output
    assert "no gradient reaches" not in output
    terms = [metrics(tmp_path / "run")[step]["loss/preserved_scale"] for step in (1, 2, 3)]
    assert terms[0] < 1e-10 < terms[2]
    first, last = read_weights(x)[0], checkpoint(tmp_path / "run", 3)["model"]
    changed = {name.partition("_")[0] for name in first if not first[name].equal(last[name])}
    assert "conf" not in changed and {"metric", "point"} <= changed


@pytest.fixture(scope="module")
def command(tmp_path_factory) -> list:
    """Fine-tunes a tiny Pi3X on a drone's photos, whose lengths are not metres."""
    folder = tmp_path_factory.mktemp("drone")
    as_folder(folder / "data", flight(1, 30), empty=[7])
    words = ["pi3/train.py", "--config", ROOT / "pi3/configs/own.yaml", "--steps", 2]
    words += [f"data.folder.root={folder}/data", f"init={save_x(folder)}"]
    words += ["data.resolution=[56,42]", "data.image_num_range=[3,3]", "batch_size=3", "lr=0.001"]
    words += ["workers=0", "log_every=1", "val.samples.folder=0", "data.check=false", "amp=off"]
    return [*words, "clip_loss=null", "checkpointing=false", "data.folder.metres=false"]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "options",
    [
        "data.replay=0.1",
        "preserve=[]",
        "data.replay=0.1 data.replay_from={scenes}",
        *long_only("data.weights.tartanair=0.1 data.tartanair.root={scenes}"),
    ],
)
def test_only_an_empty_list_ends_the_scales_distillation(
    command, tmp_path, tmp_path_factory, monkeypatch, options
):
    scenes = small_scenes(tmp_path_factory)
    monkeypatch.setattr("common.replay._find", lambda *_, **__: scenes)
    script(*command, f"workspace={tmp_path}", *(it.format(scenes=scenes) for it in options.split()))
    assert (metrics(tmp_path)[2].get("loss/preserved_scale", 0) > 0) == (options != "preserve=[]")


@pytest.mark.expensive
def test_the_check_examines_the_replay_data(command, tmp_path):
    right = write_sequence(tmp_path / "right", walk(8))
    wrong = write_sequence(tmp_path / "wrong", walk(8), direction="world_to_camera")
    words = [f"workspace={tmp_path / 'run'}", f"data.folder.root={right}", "data.check=true"]
    output = script(*command, *words, "data.replay=0.1", f"data.replay_from={wrong}", "max_steps=1")
    assert "world-to-camera" in output and str(wrong) in output


@pytest.mark.expensive
def test_moved_views_and_an_added_protection_resume_exactly(command, tmp_path):
    for name, more in (("a", []), ("b", ["max_steps=1"]), ("b", [])):
        script(*command, "preserve=[confidence]", f"workspace={tmp_path / name}", *more)
    same_end(tmp_path / "a", tmp_path / "b", 2)
    assert metrics(tmp_path / "a")[2]["loss/preserved_scale"] > 0


@pytest.mark.slow
def test_the_scale_is_distilled_on_the_pretended_gpu(command, tmp_path):
    run(*command, f"workspace={tmp_path}", "amp=bf16", "deterministic=true", gpu="h100")
    assert 0 < metrics(tmp_path)[2]["loss/preserved_scale"] < np.inf


@pytest.mark.parametrize("is_frozen", [True, False])
def test_a_frozen_encoder_runs_once_for_teacher_and_student(is_frozen):
    model = Pi3(**WIDTHS).train()
    model.encoder.requires_grad_(not is_frozen)
    teacher = preserve.Teacher(optim.make_ema(model))
    images = torch.rand(1, 2, 3, 28, 28)
    expected = teacher.network(images), model(images)
    blocks = mock.patch.object(DINOv2, "run_blocks", autospec=True, side_effect=DINOv2.run_blocks)
    with blocks as encoder:
        found = teacher.predict(model, images, None), model(images)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert encoder.call_count == (1 if is_frozen else 2)


def test_a_preserved_confidence_has_no_loss():
    cfg = Config({"loss": {"points": 1.0, "confidence": 0.05}, "preserve": ["confidence"]})
    assert preserve.loss_weights(cfg) == {"points": 1.0}
