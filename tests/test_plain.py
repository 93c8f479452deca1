"""The training on one page, X/plain.py: it works in a folder that is copied alone, resumes exactly,
finds the loss and the gradients of train.py, and writes weights that the other scripts take.
"""

import ast
import copy
import filecmp
import os
import re
import runpy
import shutil
import sys
from functools import partial
from importlib import import_module

import numpy as np
import pytest
import runs
import torch
from runs import ROOT
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

import mvdiff.train
from common import dist
from common.data import stack
from lbm.readers import load_tracks
from moge.nets.geometry import depth_to_points
from moge.readers import read_instance
from mvdiff.augment import compose
from mvdiff.dataset import MultiViewDataset
from mvdiff.weights import PARTS, load_frozen
from pi3.readers import open_reader
from stereo.formats.codes import read_disparity

SYSTEMS = ("lbm", "stereo", "moge", "pi3", "mvdiff")
SYNTH = {
    "lbm": "--scenes 2 --size 64x64 --frames 8 --points 30 --val_scenes 1 --val_frames 3",
    "stereo": "--scenes 2 --size 64x96 --val_scenes 1",
    "moge": "--scenes 2 --size 48x64 --val_scenes 1",
    "pi3": "--scenes 1 --size 48x64 --frames 4 --val_scenes 0 --fov 50 70",
    "mvdiff": "--scenes 1 --size 64x64",
}
# The words after a script's name. {weights}: what plain.py has written, {data}: generated
COMMANDS = {
    "lbm": {
        "plain": "{data}/movi_f",
        "infer": "{data}/movi_f/0000/frames --grid 2",
        "eval": "--data {data}/tapvid_davis.pkl",
        "train": "data.root={data}/movi_f data.frames=8 data.points=24 batch_size=1",
    },
    "stereo": {
        "plain": "{data}/train",
        "infer": "{data}/val/left/rgb/0000.jpg {data}/val/right/rgb/0000.jpg --iters 1",
        "eval": "--data {data}/val --iters 1",
        "train": "data.datasets.0.path={data}/train train_iters=2 data.image_sizes=[[96,64]]"
        " batch_size=2 checkpointing=false",
    },
    "moge": {
        "plain": "{data}",
        "infer": "{data}/val/0000/image.jpg",
        "eval": "--data {data} --split .val.txt",
        "train": "--config moge/configs/tiny.yaml data.datasets.0.path={data} val.datasets=[]"
        " batch_size=2 model.encoder_options.embed_dim=48 model.encoder_options.depth=3",
    },
    "pi3": {
        "plain": "{data}",
        "infer": "{data}/scene000/color",
        "eval": "--data {data} --metrics depth",
        "train": "--config pi3/configs/tiny.yaml data.folder.root={data} data.weights.folder=1"
        " data.weights.tartanair=0 val.samples.tartanair=0 batch_size=4 model.dec_depth=2",
    },
    "mvdiff": {
        "plain": "{data}",
        "infer": "{data}/000/00000/rgb_000_front.png --steps 1",
        "eval": "--data {data} --steps 1",
        "train": "--config mvdiff/configs/tiny.yaml data.root={data} from_scratch=false"
        " val.objects=0 val.train_objects=0 batch_size=1 data.clip_resize=tensor_noaa"
        " noise.drop_conditions=false",
    },
}
NARROW = {  # what replaces sizes of plain.py's TINY
    "lbm": {'(96, 128), "embed_dim": 64': '(64, 64), "embed_dim": 32'},
    "stereo": {"(2, 2, 2, 1)": "(1, 1, 1, 1)", "(32, 32, 32)": "(16, 16, 16)"},
    "moge": {'"embed_dim": 192, "depth": 6': '"embed_dim": 48, "depth": 3'},
    "pi3": {'"dec_depth": 6': '"dec_depth": 2'},
    "mvdiff": {"(64, 128, 128)": "(32, 32, 32)"},
}
EVERY = "max_steps=1 save_every=0 vis_every=0 log_every=1 workers=0 grad_clip=0 val.keep=off"
EVERY += " val.first=false data.check=false amp=off"


@pytest.fixture(scope="module", params=SYSTEMS)
def system(request):
    return request.param


@pytest.fixture(scope="module")
def data(system, tmp_path_factory):
    return runs.generated(tmp_path_factory, system, *SYNTH[system].split())


def copy_alone(system, project):
    """What plain.py needs of the system's folder, in one of another name."""
    copied = project / f"own_{system}"
    for name in ("nets", "tiny") if system == "mvdiff" else ("nets",):
        shutil.copytree(ROOT / system / name, copied / name)
    for name in ("plain.py", "model.py", "loss.py"):
        shutil.copy(ROOT / system / name, copied)
    return copied


@pytest.fixture(scope="module")
def folder(system, tmp_path_factory):
    """A narrow copy with one sample a step, which saves at every one."""
    copied = copy_alone(system, tmp_path_factory.mktemp("project"))
    text = re.sub(r'"batch": \d+', '"batch": 1', (copied / "plain.py").read_text())
    for wide, narrow in NARROW[system].items():
        assert wide in text
        text = text.replace(wide, narrow)
    text = text.replace("step % 500", "step % 1")
    (copied / "plain.py").write_text(text)
    return copied


def train(folder, data, out) -> None:
    """Two steps, in this process."""
    words = COMMANDS[folder.name[4:]]["plain"].format(data=data).split()
    path = list(sys.path)
    script = partial(runpy.run_path, str(folder / "plain.py"), run_name="__main__")
    try:
        assert runs.call(script, *words, out, "--tiny", "--steps", 2) == 0
    finally:
        sys.path[:] = path


@pytest.fixture(scope="module")
def weights(system, folder, data, tmp_path_factory):
    """What --checkpoint and --init take of a run. Its folder as a kill after the first save would
    have left it is kept, too: see `killed`.
    """
    out = tmp_path_factory.mktemp("run")

    def replace(*paths):
        os.rename(*paths)
        if not killed(out).exists():
            shutil.copytree(out, killed(out))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", replace)
        train(folder, data, out)
    return out if system == "mvdiff" else out / "model.pt"


def killed(out):
    return out.with_name(f"{out.name}_killed")


def saved(out):
    """The file with the weights and moments of a run."""
    return out / "unet" / "model.bin" if (out / "unet").exists() else out / "model.pt"


def load(out) -> dict:
    return torch.load(saved(out), weights_only=True)


def test_it_imports_little(system):
    path = ROOT / system / "plain.py"
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.level:
            assert node.module.split(".")[0] in ("model", "loss", "nets")
        elif isinstance(node, ast.Import | ast.ImportFrom):
            name = getattr(node, "module", None) or node.names[0].name
            first = name.split(".")[0]
            known = {"torch", "numpy", "cv2", "PIL", "safetensors"}
            assert first in known or first in sys.stdlib_module_names, name


@pytest.fixture
def samples(tmp_path_factory):
    """Opens the samples of a system."""

    def find(system, *options):
        data = runs.generated(tmp_path_factory, system, *SYNTH[system].split())
        folder = data / COMMANDS[system]["plain"].removeprefix("{data}").strip("/")
        return folder, import_module(f"{system}.plain").Samples(folder, *options)

    return find


def test_tracks_of_samples(samples):
    """In frames of half the size, and asked for where they are first seen."""
    root, found = samples("lbm", (32, 32), 8, 20)
    truth = [load_tracks(folder)[:2] for folder in sorted(root.glob("0*"))]
    coords, hidden = (np.concatenate(parts) for parts in zip(*truth, strict=True))
    sample = found[0]
    for i, (time, *place) in enumerate(sample["queries"]):
        track, visible = sample["tracks"][:, i], sample["visible"][:, i]
        same = np.abs(coords / 2 - track).max((1, 2)).argmin()
        np.testing.assert_allclose(track, coords[same] / 2, atol=1e-4)
        assert (visible == ~hidden[same]).all()
        assert visible.argmax() == time and (place == track[int(time)]).all()


def test_disparities_of_samples(samples):
    root, found = samples("stereo", (64, 96), 416)
    sample = found[0]
    files = sorted((root / "left/disparity").iterdir())
    errors = [np.abs(read_disparity(file, "fsd") - sample["disparity"]).max() for file in files]
    assert min(errors) < 1e-4 < max(errors)
    assert (sample["disparity_mask"] == (sample["disparity"] > 0)).all()


def test_points_of_samples(samples):
    """The middle of a picture shows the points that the whole one has there."""
    root, found = samples("moge", (48, 48))
    sample = {name: torch.from_numpy(value) for name, value in found[0].items()}
    points = depth_to_points(sample["depth"], sample["intrinsics"])
    errors = []
    for folder in sorted((root / "train").iterdir()):
        whole = {name: torch.from_numpy(value) for name, value in read_instance(folder).items()}
        expected = depth_to_points(whole["depth"], whole["intrinsics"])[:, 8:-8]
        errors.append((points - expected).abs().nan_to_num(0, 0).max())
    assert min(errors) < 1e-4 < max(errors)


def test_cameras_of_samples(samples):
    root, found = samples("pi3", (24, 24), 2)
    sample = {name: value.numpy() for name, value in found[0].items()}
    reader = open_reader("folder", root)
    for K, pose, depth in zip(sample["intrinsics"], sample["poses"], sample["depth"], strict=True):
        frames = [reader.read(0, number) for number in reader.numbers(0)]
        frame = min(frames, key=lambda frame: np.abs(frame.pose - pose).max())
        np.testing.assert_allclose(frame.pose, pose, atol=1e-5)
        # The middle 48 of 64 columns at half the size; pixel centres are at whole numbers
        half = np.array([[0.5, 0, -0.25 - 4], [0, 0.5, -0.25], [0, 0, 1]])
        np.testing.assert_allclose(half @ frame.intrinsics, K, rtol=1e-5)
        assert np.isin(depth, reader.depth(frame.depth)).all()


def test_pictures_of_samples(samples):
    """On white, with normals in the axes of the input picture. Soft edges are soft here."""
    root, found = samples("mvdiff", 64)
    options = {"resolution": 64, "background": "white", "clip_size": 32}
    objects = MultiViewDataset(str(root), ["00000"], **options)
    expected = compose(stack([objects.read(0)]))["targets"][0]
    same = np.abs(found[0]["pictures"] - expected.numpy()) < 0.01
    assert same.mean() > 0.98 and same[:, :, :, 28:36, 28:36].all()


def test_it_resumes_exactly(system, folder, data, weights):
    straight = weights if system == "mvdiff" else weights.parent
    out = killed(straight)
    assert load(out)["step"] == 1
    train(folder, data, out)
    whole = load(out)
    assert whole["step"] == 2
    if not filecmp.cmp(saved(out), saved(straight), shallow=False):  # faster than loading
        assert runs.difference(whole, load(straight)) == []


def test_two_processes(tmp_path_factory, tmp_path):
    """Of the quickest; these lines are the same in all."""
    data = runs.generated(tmp_path_factory, "pi3", *SYNTH["pi3"].split())
    words = ["pi3/plain.py", data, tmp_path, "--tiny", "--steps", 2]
    assert "step 2  loss" in runs.run(*words, ranks=2)
    assert load(tmp_path)["step"] == 2


def test_a_wrong_folder_is_named(tmp_path):
    """By a process that has nothing but the folder."""
    copied = copy_alone("moge", tmp_path)
    output = runs.run(copied / "plain.py", tmp_path, tmp_path / "out", code=2, cwd=tmp_path)
    assert not (tmp_path / "out").exists()
    error = f"plain.py: error: {tmp_path}: no .index.txt in it"
    assert output.splitlines()[-1] == error and "Traceback" not in output


@pytest.mark.parametrize("script", ["infer", "eval"])
def test_scripts_take_its_weights(system, script, data, weights, tmp_path):
    words = COMMANDS[system][script].format(data=data).split()
    out = tmp_path / ("out" if script == "infer" else "out.json")
    main = partial(dist.run, import_module(f"{system}.{script}").main)
    assert runs.call(main, *words, "--checkpoint", weights, "--out", out) == 0
    assert out.exists()


def test_loss_and_gradients_are_those_of_train(system, data, weights, tmp_path, monkeypatch):
    """Of the first step of a training from these weights, which takes them by `init`."""
    found = {}
    iterate = DataLoader.__iter__

    def batches(loader):
        for batch in iterate(loader):
            found["batch"] = batch
            yield batch

    def before_forward(module, inputs):
        if module.training and "model" not in found:
            found.update(model=module, copy=copy.deepcopy(module))
            found.setdefault("random", torch.get_rng_state())

    def before_step(optimizer, *_):
        named = found["model"].named_parameters()
        found["gradients"] = {name: p.grad.clone() for name, p in named if p.grad is not None}

    def draw_step(generators, mean, steps, cfg):
        """The noise of mvdiff, as plain.py draws it."""
        found["random"] = torch.manual_seed(0).get_state()
        draws = {"target": torch.randn_like(mean), "noise": torch.randn_like(mean)}
        draws["t"] = torch.randint(steps, (len(mean), 1, 1))
        return draws | {"drop": torch.ones(len(mean), 1, 1)}

    monkeypatch.setattr(DataLoader, "__iter__", batches)
    monkeypatch.setattr(mvdiff.train, "draw_step", draw_step)
    hooks = [register_module_forward_pre_hook(before_forward)]
    hooks.append(register_optimizer_step_pre_hook(before_step))
    words = f"{COMMANDS[system]['train']} {EVERY} init={weights} workspace={tmp_path}"
    main = partial(dist.run, import_module(f"{system}.train").main)
    try:
        assert runs.call(main, *words.format(data=data).split()) == 0
    finally:
        for hook in hooks:
            hook.remove()

    plain = import_module(f"{system}.plain")
    batch, others = found["batch"], []
    if system in ("stereo", "moge"):
        others = [plain.TINY]
    if system == "mvdiff":
        batch["pictures"] = compose(batch)["targets"]
        others = [load_frozen(dict.fromkeys(PARTS, weights), "v_prediction")]
    torch.set_rng_state(found["random"])
    loss = plain.compute_loss(found["copy"], batch, *others)
    loss.backward()
    assert runs.metrics(tmp_path)[1]["loss/loss"] == pytest.approx(loss.item(), rel=1e-5)
    gradients = dict(found["copy"].named_parameters())
    assert len(found["gradients"]) > 50
    for name, expected in found["gradients"].items():
        torch.testing.assert_close(gradients[name].grad, expected, rtol=1e-3, atol=1e-6)
