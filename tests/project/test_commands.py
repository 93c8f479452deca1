"""What all scripts promise: their help is right, the advice in their errors works, and a program
that calls one gets its process back as it was, however the script ends.
"""

import ast
import json
import platform
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from importlib import import_module
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import runs
import torch
from edits import Edited, each, only, same_state
from repetitions import long_only, repetition
from runs import ROOT, metrics, once, run, script
from systems import NAMES, SYSTEMS, tiny_data

from common.images import write_image
from lbm.readers import list_sequences
from moge.readers import read_index
from mvdiff.readers import list_objects

# ------------------------------------------------------------------------------ help


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_help_of_a_training_is_short_and_names_the_long_one(name):
    short = script(f"{name}/train.py", "--help")
    assert len(short.splitlines()) <= 35 and max(map(len, short.splitlines())) <= 100
    assert "`--help all`" in short and "--total_batch_size N" in short
    assert re.search("--init WEIGHTS .* official .*\n.* Hugging Face", short)
    defaults = (ROOT / name / "configs" / "default.yaml").read_text()
    assert defaults in script(f"{name}/train.py", "--help", "all")


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_fine_tuning_example_is_a_valid_command(name):
    train = import_module(f"{name}.train")
    example = re.search(r"^fine-tune +python (.*(\n {10,}.*)*)", train.__doc__, re.MULTILINE)
    path, *words = shlex.split(example[1])
    assert path == f"{name}/train.py" and "--data" in words
    assert import_module(f"{name}.options").parse(words).init == words[words.index("--init") + 1]


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_help_of_an_inference_begins_with_examples(name):
    text = script(f"{name}/infer.py", "--help")
    assert any(line.startswith(f"python {name}/infer.py") for line in text.splitlines()[:6])
    assert "default: base" in " ".join(text.split()) and "infer.py --help" not in text


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_help_of_convert_has_an_example_and_explains_its_source(name):
    text = script(f"{name}/tools/data.py", "convert", "--help")
    assert re.findall(r"^python \S+ (\w+) ", text, re.MULTILINE) == ["convert"]
    assert not re.search(r"\n\n`(check|cache)` ", text)
    assert re.search(r"^  (source|root) +\w.*\n(.*\n)*  out +output folder", text, re.MULTILINE)
    assert max(map(len, text.splitlines())) <= 110


# ------------------------------------------------------------------------------ names in messages

FOLDERS = ("common", "synth", "lbm", "stereo", "moge", "pi3", "mvdiff")
# Options of other programs and of bench/ and tests/, then placeholders and parts of names
OTHERS = """nproc_per_node nnodes node_rank master_addr shm-size index-url porcelain vfs-cache-mode
local-dir logdir checkpoint_path checkpoint_every image_path input_path output_path cores fix
key KEY switch allow_random_ stride-th table""".split()


def files(pattern: str) -> list:
    return sorted(path for folder in FOLDERS for path in (ROOT / folder).rglob(pattern))


def strings(tree: ast.AST) -> list[str]:
    constants = [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    return [value for value in constants if isinstance(value, str)]


@pytest.mark.rule
def test_every_option_and_page_that_the_code_names_exists():
    known, named = set(OTHERS), set()
    for path in files("default.yaml"):
        known.update(re.findall(r"(?m)^\s*(\w+):", path.read_text()))
    for path in files("*.py"):
        texts = strings(ast.parse(path.read_text()))
        known.update(it[2:] for it in texts if re.fullmatch(r"--[\w-]+", it))  # as in add_argument
        text = "\n".join(texts)
        named.update((path, it) for it in re.findall(r"(?<![\w-])--([a-zA-Z][\w-]*)", text))
        for page in re.findall(r"[\w/.-]+\.md\b", text):
            assert (ROOT / page).is_file(), (path, page)
    assert [it for it in sorted(named) if not {it[1], it[1].removeprefix("no-")} & known] == []


@pytest.mark.rule
def test_the_installed_package_runs_no_script_by_its_path(monkeypatch):
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    installed = runpy.run_path(str(ROOT / "setup.py"))["installed"]
    command = re.compile(rf"""\bpython["', ]+((?:{"|".join(FOLDERS)})/[\w/]+\.py)""")
    for path in files("*.py"):
        text = path.read_text()
        assert [it for it in command.findall(text) if not (ROOT / it).is_file()] == [], path
        assert command.findall(installed(text, "module")) == [], path


# ------------------------------------------------------------------------------ advice


def error_of(function, *arguments) -> str:
    with pytest.raises((ValueError, FileNotFoundError)) as caught:
        function(*arguments)
    return str(caught.value)


def convert_as_advised(error: str, source: Path, *options) -> Path:
    """Runs the `convert` that an error names, and returns its output folder."""
    tool = re.search(r"(\w+/tools/data\.py) convert", error)
    assert tool, error
    out = source.with_name("converted")
    script(tool[1], "convert", source, out, *options)
    return out


def test_moge_names_convert_for_colour_and_depth_frames(tmp_path):
    frames, rng = tmp_path / "frames", np.random.default_rng(0)
    for name in ("0.png", "1.png"):
        write_image(frames / "color" / name, rng.integers(0, 256, (24, 32, 3), np.uint8))
        write_image(frames / "depth" / name, np.linspace([3000] * 32, 1000, 24).astype(np.uint16))
    (frames / "intrinsics.txt").write_text("30 30 15.5 11.5")
    assert "data.py convert" in script("moge/tools/data.py", "index", frames, code=2)
    assert len(read_index(convert_as_advised(error_of(read_index, frames), frames))) == 2


@pytest.mark.parametrize("given", ["videos", "videos/one"])
def test_lbm_names_convert_for_frames_and_tracks(given, tmp_path):
    video, rng = tmp_path / "videos/one", np.random.default_rng(0)
    names = [f"{number}.png" for number in range(6)]
    for name in names:
        write_image(video / "frames" / name, rng.integers(0, 256, (16, 16, 3), np.uint8))
    truth = {"tracks": np.full((6, 2, 2), 5.0), "visible": np.ones((6, 2), bool)}
    np.savez(video / "tracks.npz", frames=names, **truth)
    source = tmp_path / given
    out = convert_as_advised(error_of(list_sequences, source), source, "--frames", 6)
    assert len(list_sequences(out / "kubric")) == 1


@pytest.mark.expensive
def test_mvdiff_names_convert_for_photos_but_not_for_lists(tmp_path):
    photos = tmp_path / "photos"
    photos.mkdir()
    for number in range(8):
        shutil.copy(ROOT / "demo/object.png", photos / f"{number}.png")
    error = error_of(list_objects, photos)
    out = convert_as_advised(error, photos, "--resolution", 32, "--clockwise")
    names = list(list_objects(out))
    (tmp_path / "all.json").write_text(json.dumps(names))
    error = error_of(list_objects, out, None, str(tmp_path / "all.json"))
    assert "data.py convert" not in error


# ------------------------------------------------------------------------------ inside a program

ENDINGS = ("normal", "error", "ctrl_c")
EVAL = {
    "lbm": "--data {data}/tapvid_davis.pkl",
    "stereo": "--data {data}/val --iters 1",
    "moge": "--data {data} --split .val.txt",
    "pi3": "--data {data}/val --kind tartanair --metrics depth",
    "mvdiff": "--data {data} --steps 1 --limit 1",
}
INFER = {
    "lbm": "{data}/movi_f/0000/frames --grid 2",
    "stereo": "{data}/val/left/rgb/0000.jpg {data}/val/right/rgb/0000.jpg --iters 1",
    "moge": "{data}/val/0000/image.jpg",
    "pi3": "{data}/scene000/scene000/Easy/P000/image_left",
    "mvdiff": "{data}/000/00000/rgb_000_front.png --steps 1",
}
SHORT = {"max_steps": 2, "accumulation": 1}


def host(function: str, *arguments, **how) -> str:
    text = json.dumps(arguments, default=str)
    return run("tests/support/host_program.py", function, text, **how)


@pytest.fixture
def data(name, tmp_path_factory):
    return tiny_data(tmp_path_factory, name)


@pytest.fixture
def training(name, data):
    """training(options, ...): the command of two steps, with a data worker."""
    return lambda *options: SYSTEMS[name].words(data, "{out}", SHORT, *options)


@pytest.fixture
def weights(name, data, tmp_path_factory):
    make = lambda folder: run(*SYSTEMS[name].words(data, folder, SHORT, {"max_steps": 1}))
    return once(tmp_path_factory, f"one_step_{name}", make)


def losses(workspace) -> list[float]:
    return [row["loss/loss"] for row in metrics(workspace).values()]


@pytest.mark.expensive
@each("moge", "mvdiff")
def test_main_of_train_gives_back_the_process(training, tmp_path):
    words = training({"deterministic": "true", "allow_tf32": "false"})
    host("gives_back", words, tmp_path, [f"main {ending}" for ending in ENDINGS])


@pytest.mark.expensive
@each("moge", repeated=())
def test_train_in_a_notebook_gives_back_the_process(name, training, tmp_path):
    """With a validation, and with TF32 set in the way of newer versions of PyTorch."""
    has_new_tf32 = hasattr(torch.backends.cudnn, "conv")
    words = training(SYSTEMS[name].validate)
    host("gives_back", words, tmp_path, [f"runpy {ending}" for ending in ENDINGS], has_new_tf32)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, kind",
    [
        ("lbm", "infer"),
        *product(["moge", "pi3"], ["eval", "infer"]),
        *long_only(("lbm", "eval"), *product(["stereo", "mvdiff"], ["eval", "infer"])),
    ],
)
def test_eval_and_infer_give_back_the_process(name, kind, data, weights, tmp_path):
    options = (EVAL if kind == "eval" else INFER)[name].format(data=data).split()
    out = "{out}.json" if kind == "eval" else "{out}"
    words = [f"{name}/{kind}.py", *options, "--checkpoint", weights, "--out", out]
    cases = ["main normal", "main ctrl_c", "runpy error"]
    if name == "lbm":
        cases += ["main error", "runpy normal", "runpy ctrl_c"]
    host("gives_back", words, tmp_path, cases)


def test_the_settings_of_the_compiler_are_given_back():
    host("compiling")


@pytest.mark.expensive
@only("pi3")
def test_the_gpu_is_given_back(training, tmp_path):
    words = training({"deterministic": "true", "max_steps": 1, "compile": "off"})
    assert "cuda:0" in host("gives_back_the_gpu", words, tmp_path, gpu="h100")


@pytest.mark.expensive
@each("moge", repeated=())
def test_a_training_is_the_same_outside_the_main_thread(training, tmp_path):
    host("in_a_thread", training(), tmp_path)
    main, thread = tmp_path / "main" / "out", tmp_path / "thread" / "out"
    assert losses(thread) == losses(main)
    same_state(thread, main, 2)


@pytest.mark.expensive
@only("pi3")
@pytest.mark.parametrize("way", ["main", *long_only("runpy")])
def test_two_ranks_train_twice_in_one_program(way, training, tmp_path):
    host("twice", training({"workers": 0}), tmp_path, way, ranks=2)
    same_state(tmp_path / "first" / "out", tmp_path / "second" / "out", 2)


@pytest.mark.expensive
@only("pi3")
def test_a_program_keeps_what_its_own_start_has_set(training, tmp_path):
    host("keeps_its_own_start", training({"max_steps": 1, "workers": 0}), tmp_path)


@repetition
@only("lbm")
@pytest.mark.parametrize("way", ["file", *long_only("module")])
def test_a_script_that_python_has_started_sets_malloc(name, way, tmp_path, tmp_path_factory):
    """Not forked, as the frames of forks.py would make it a guest."""
    assert platform.libc_ver()[0] == "glibc", "needs glibc"  # see machine.missing_tool
    trainer = Edited(name, tmp_path, tmp_path_factory)
    code = "from host_program import maps_large_blocks; sys.exit(10 + maps_large_blocks())"
    trainer.after("device = dist.local_device(", code)
    file, *options = trainer.words("run")
    words = [file] if way == "file" else ["-m", "lbm.train"]
    env = runs.ENV | {"PYTHONPATH": str(ROOT / "tests" / "support")}
    assert subprocess.run(runs.command(*words, *options), cwd=tmp_path, env=env).returncode == 10


@pytest.mark.expensive
def test_synth_writes_scenes_without_importing_torch(tmp_path):
    words = ["moge", str(tmp_path), "--scenes", "1", "--val_scenes", "0", "--size", "16x16"]
    code = f"import sys; from synth.__main__ import main; main({words}); print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert "synth.rooms.scenes" in imported and "torch" not in imported
    assert list(tmp_path.rglob("depth.png"))
