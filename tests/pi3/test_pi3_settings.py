"""Trained weights of pi3 behave in use as their run reported."""

import json
import re
import shutil
from unittest import mock

import numpy as np
import pytest
import torch
from pi3_walks import walk, write_sequence
from repetitions import repetition
from runs import ROOT, checkpoint, log_of, metrics, script
from test_pi3_class import SOURCE, fit
from tiny_pi3 import WIDTHS

from common.tensors import read_metadata, save_safetensors
from common.weights import read_weights
from pi3 import agreement
from pi3.inference import refine
from pi3.model import Pi3, Pi3X
from pi3.readers import RGBDFolder
from pi3.tools import convert
from pi3.tools import data as tools
from pi3.training import preserve
from pi3.weights import load_model

pytestmark = pytest.mark.usefixtures("run_opencv_once")

STORED = {"refine": True, "edge": "none"}


@pytest.fixture(scope="module", autouse=True)
def quick_refinement():
    """SIFT looks at smaller images, and one view is tried as the first."""
    with mock.patch.multiple(refine, PIXELS=240 * 180, TRIALS=1):
        yield


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """Sequences, weights that ask for refinement, and a run that began with them."""
    folder = tmp_path_factory.mktemp("settings")
    write_sequence(folder / "data" / "one", walk(8)[:4])
    write_sequence(folder / "data" / "val" / "two", walk(8)[4:])
    torch.manual_seed(0)
    content = {"model": Pi3(**WIDTHS).state_dict(), "config": WIDTHS, "inference": STORED}
    torch.save(content, folder / "init.pt")
    shutil.copy(folder / "init.pt", folder / "gone.pt")
    words = [folder / "data", folder / "run", f"init={folder}/gone.pt", "data.folder.z_far=5"]
    fit(*words, "max_steps=1")
    (folder / "gone.pt").unlink()
    fit(*words)
    return folder


def test_base_has_its_settings_in_its_file():
    assert json.loads(read_metadata(ROOT / "pi3/base.safetensors")["inference"]) == STORED
    assert load_model("small").inference_settings == {} == Pi3(**WIDTHS).inference_settings


@repetition  # of test_stereo_settings.py: a run inherits the settings
def test_a_run_inherits_refinement_and_an_option_overrides_it(home, tmp_path):
    assert checkpoint(home / "run", 3)["inference"].items() >= STORED.items()
    words = ["pi3/infer.py", home / "data/one/color", "--checkpoint", home / "run", "--out"]
    output = script(*words, tmp_path / "a")
    assert "settings: refine on, edge none (from the weights)" in output
    assert "refining with" in output and "100% of the points kept" in output
    output = script(*words, tmp_path / "b", "--no-refine")
    assert "refine off (option)" in output and "refining with" not in output


@repetition  # of test_as_reported.py: eval.py gives the table's scores
def test_eval_prints_the_figures_of_the_table(home, tmp_path):
    words = ["pi3/eval.py", "--checkpoint", home / "run", "--no_check", "--metrics", "pose"]
    output = script(*words, "--data", home / "data/val", "--out", tmp_path / "scores.json")
    progress = json.loads((home / "run/progress.json").read_text())
    best = progress["scores"][str(progress["best"])]["own"]
    scores = json.loads((tmp_path / "scores.json").read_text())
    assert scores["refined"]
    for name in ("point_error", "abs_rel", "auc@30"):
        assert scores["table"][name] == pytest.approx(best[name])
    figure = re.search(r"on the run's validation samples.*point error (\S+) %", output)[1]
    assert float(figure) == pytest.approx(100 * best["point_error"], rel=0.01)
    words += ["--data", home / "data/one", "--no-refine"]
    assert "run's validation" not in script(*words) and "run's validation" in script(
        *words, "--table"
    )


def test_eval_scores_the_held_out_part_and_says_what_it_scored(home, tmp_path):
    words = ["pi3/eval.py", "--checkpoint", f"{home}/run:3", "--no_check", "--metrics", "pose"]
    words += ["--data", home / "data", "--out", tmp_path / "scores.json"]
    script(*words)
    scores = json.loads((tmp_path / "scores.json").read_text())
    assert list(scores["sequences"]) == ["two"] and scores["refined"]
    assert (scores["step"], scores["averaged"], scores["data"]) == (3, False, str(home / "data"))
    assert scores["weights"].endswith("3.pt") and scores["options"]["metrics"] == ["pose"]
    script(*words, "--split", "train", "--no-refine")
    assert list(json.loads((tmp_path / "scores.json").read_text())["sequences"]) == ["one"]


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["a.pt", "a.safetensors"])
def test_converted_weights_have_the_format_of_their_suffix_and_their_settings(home, tmp_path, name):
    script("pi3/tools/convert.py", "-i", home / "init.pt", "-o", tmp_path / name)
    model = load_model(tmp_path / name)
    assert model.inference_settings == STORED
    torch.testing.assert_close(model.state_dict(), read_weights(home / "init.pt")[0])


def test_convert_has_a_line_for_every_argument_that_the_official_code_lacks():
    pi3 = dict.fromkeys(["conf_head.proj.weight"])
    x = dict.fromkeys([*pi3, "metric_token", "depth_encoder.norm.weight"])
    lines = lambda weights, **config: "\n".join(convert._differences(weights, config, {}))
    assert lines(pi3) == lines(x, conv_widths=[256, 128, 64], network="pi3x") == ""
    assert lines(pi3, metric_dim=1, checkpointing=False, rope_angles="activation") == ""
    assert "without a confidence head" in lines({})
    assert "global point head" in lines(pi3 | {"global_point_head.proj.weight": None})
    assert "layers for conditions" in lines(pi3 | {"metric_token": None})
    assert 'pos_type="rope50"' in lines(pi3, rope_base=50.0)
    assert "in float32" in lines(pi3, rope_angles="float32")
    assert "PIXEL_LIMIT=50176" in lines(pi3, resolution=[224, 224])
    arguments = convert._defaults(Pi3) | convert._defaults(Pi3X)
    for key in arguments.keys() - {*convert._TRAINING, *convert._NAMED}:
        assert lines(x, **{key: "other"}).endswith(f"differs in {key}")


X_WIDTHS = WIDTHS | {"metric_dim": 48, "metric_heads": 3, "conv_widths": [16, 16, 16]}
JOINT = ["conf_freeze=false", "sky.ckpt=null", "val.samples.folder=0"]


def save_x(folder):
    """A file with a random Pi3X, in the format that is fastest to read."""
    torch.manual_seed(0)
    path = folder / "x.safetensors"
    save_safetensors(Pi3X(**X_WIDTHS).state_dict(), path, {"config": json.dumps(X_WIDTHS)})
    return path


@pytest.fixture(scope="module")
def x(home):
    return save_x(home)


@pytest.mark.expensive
def test_what_the_data_cannot_judge_is_preserved_also_after_a_resume(home, x, tmp_path):
    words = [*JOINT, f"init={x}", "data.folder.metres=false"]
    output = fit(home / "data", tmp_path / "a", *words)
    assert "freezing the confidence" in output and "distilling metric_scale" in output
    assert "no gradient reaches" not in output
    terms = [metrics(tmp_path / "a")[step]["loss/preserved_scale"] for step in (1, 2, 3)]
    assert terms[0] < 1e-10 < terms[2]
    first, last = read_weights(x)[0], checkpoint(tmp_path / "a", 3)["model"]
    changed = {name.partition("_")[0] for name in first if not first[name].equal(last[name])}
    assert "conf" not in changed and {"metric", "point"} <= changed
    fit(home / "data", tmp_path / "b", *words, "max_steps=2")
    fit(home / "data", tmp_path / "b", *words)
    torch.testing.assert_close(checkpoint(tmp_path / "b", 3)["model"], last, rtol=0, atol=0)


@pytest.mark.expensive
def test_sky_and_metres_in_the_data_train_both(home, x, tmp_path):
    shutil.copytree(home / "data", tmp_path / "files")
    (tmp_path / "mine.py").write_text(SOURCE)
    output = fit(f"{tmp_path}/mine.py:masked", tmp_path / "run", *JOINT, f"init={x}", "max_steps=1")
    row = metrics(tmp_path / "run")[1]
    assert "distilling" not in output and row["loss/confidence"] > 0 and row["loss/metric"] > 0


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


@pytest.mark.expensive
def test_batches_above_clip_loss_are_named_early(home, tmp_path):
    more = ["clip_loss=0.001", "iters_per_epoch=7", "val.samples.folder=0"]
    output = fit(home / "data", tmp_path, *more)
    assert "clip_loss" in output.partition("step 2/")[0] and "no gradient reaches" not in output
    assert "clip_loss" not in log_of(home / "run")


@pytest.mark.expensive
def test_an_interrupted_first_conversion_keeps_its_frames(home, tmp_path, monkeypatch):
    source = shutil.copytree(home / "data/one", tmp_path / "one")
    (source / "scene.json").write_text('{"metric": false}')
    write_frame = tools.write_frame

    written = []

    def interrupted(*arguments):
        if len(written) == 3:
            raise KeyboardInterrupt
        written.append(write_frame(*arguments))
        return written[-1]

    monkeypatch.setattr(tools, "write_frame", interrupted)
    with pytest.raises(KeyboardInterrupt):
        tools.convert(source, tmp_path / "out", 160, 1, None, {})
    with pytest.raises(FileNotFoundError):  # a part of a sequence is not trained on
        RGBDFolder(tmp_path / "out")

    rest = []
    monkeypatch.setattr(tools, "write_frame", lambda *it: rest.append(it) or write_frame(*it))
    assert tools.convert(source, tmp_path / "out", 160, 1, None, {}) == []
    reader = RGBDFolder(tmp_path / "out")
    assert len(reader.numbers(0)) == len(RGBDFolder(source).numbers(0)) == 3 + len(rest)
    assert not reader.in_metres(0)


@pytest.mark.expensive
def test_a_damaged_held_out_capture_does_not_move_the_split(home, tmp_path, monkeypatch):
    monkeypatch.setattr(tools, "examine_each", lambda *_: [agreement.Finding("")])
    for name in "abc":
        shutil.copytree(home / "data/one", tmp_path / "in" / name)
    arguments = tmp_path / "in", tmp_path / "out", 160, 1, None, {}, 1
    assert tools.convert(*arguments) == []
    (tmp_path / "in/c/color/001.png").write_bytes(b"damaged")
    assert len(tools.convert(*arguments)) == 1
    assert [path.name for path in (tmp_path / "out/val").iterdir()] == ["c"]
    assert len(RGBDFolder(tmp_path / "out")) == 2


@pytest.mark.expensive
def test_the_check_judges_the_depth_of_a_lidar(tmp_path):
    def line(name, known, **form):
        frames = [(image, depth * known, pose) for image, depth, pose in walk(8)]
        return agreement.check([RGBDFolder(write_sequence(tmp_path / name, frames, **form))])[0]

    rng = np.random.default_rng(0)
    known = rng.random((120, 160)) < 0.007
    assert int(re.search(r"reprojection inliers: (\d+)%", line("right", known))[1]) > 80
    with pytest.raises(ValueError, match="poses=world_to_camera"):
        line("bad", known, direction="world_to_camera")
    assert "too few of the matched points have depth" in line("few", rng.random((120, 160)) < 2e-4)
