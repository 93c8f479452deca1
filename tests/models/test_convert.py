"""What tools/convert.py writes for the official code and for Hugging Face.

The names, keys and metadata were read in the official code at these commits: LBM cf39292,
FoundationStereo 6e88068, MoGe 0744441, Pi3 9fa3ddb, and Wonder3D d894f82 with diffusers 0.19.3 and
transformers 4.31.
"""

import json
import re
import shutil
from importlib import import_module
from pathlib import Path

import pytest
import torch
import yaml
from fine_tunings import convert
from huggingface_hub import ModelCard
from repetitions import long_only, one_of
from runs import ROOT, script
from safetensors.torch import load_file, save_file
from shared_weights import KERNELS, read_json, shared
from shared_weights import publish as publish
from shared_weights import train as train
from systems import NAMES, SYSTEMS, tiny_data

from common.tensors import read_metadata
from common.weights import find_weights, read_weights

FILES = {
    "lbm": {"lbm.pt"},
    "stereo": {"model_best_bp2.pth", "cfg.yaml"},
    "moge": {"model.pt"},
    "pi3": {"model.safetensors", "config.json"},
    "mvdiff": {
        "model_index.json",
        "feature_extractor/preprocessor_config.json",
        "scheduler/scheduler_config.json",
        "image_encoder/config.json",
        "image_encoder/model.safetensors",
        "unet/config.json",
        "unet/diffusion_pytorch_model.safetensors",
        "vae/config.json",
        "vae/diffusion_pytorch_model.safetensors",
    },
}
LOADING = {
    "lbm": "python tools/demo_click.py --checkpoint_path weights/lbm.pt",
    "stereo": "--ckpt_dir weights/model_best_bp2.pth",
    "moge": "from moge.model.v1 import MoGeModel",
    "pi3": 'Pi3.from_pretrained("OWNER/NAME")',
    "mvdiff": 'MVDiffusionImagePipeline.from_pretrained("OWNER/NAME")',
}
UNET_CLASS = ["mvdiffusion.models.unet_mv2d_condition", "UNetMV2DConditionModel"]


def state_of(name: str, source) -> dict:
    model = import_module(f"{name}.weights").load_model(source)
    return (model.unet if name == "mvdiff" else model).state_dict()


# ------------------------------------------------------------------------------ the folder


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge", "pi3"))
def test_a_folder_has_the_official_files_and_loads_by_path_and_by_name(name, tmp_path, publish):
    folder = tmp_path / "yes: [1.0].pt"
    card = shared(name, "small", folder)
    files = {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}
    files = {file for file in files if not file.startswith(".written")}
    assert files == {*FILES[name], "README.md", "LICENSE"}
    assert (card.data.license, card.data.base_model) == ("mit", None)
    assert card.data.pipeline_tag in ("keypoint-detection", "depth-estimation", "image-to-3d")
    assert f"from {name}.weights import load_model" in card.text
    assert "training data" in card.text and "may restrict the use" in card.text
    is_official = name == "mvdiff"  # the official code cannot build the other small networks
    assert (LOADING[name] in card.text) == is_official
    assert ("cannot load these weights" in card.text) != is_official
    assert is_official or "cannot load these weights" in card.text.splitlines()[-1]
    assert "the included `small` model" in card.text and "No validation scores" in card.text
    assert str(tmp_path) not in card.content and str(ROOT) not in card.content

    publish(folder, "owner/name")
    for source in (folder, "owner/name"):
        torch.testing.assert_close(state_of(name, source), state_of(name, "small"), rtol=0, atol=0)


@pytest.mark.parametrize(
    "name, file, keys",
    [
        ("lbm", "lbm.pt", {"model"}),
        ("stereo", "model_best_bp2.pth", {"model", "global_step", "epoch"}),
        ("moge", "model.pt", {"model", "model_config"}),
    ],
)
def test_files_have_the_keys_that_the_official_code_reads(name, file, keys, tmp_path):
    convert(name, "small", tmp_path)  # a folder that exists needs no slash
    assert keys <= torch.load(tmp_path / file, weights_only=True).keys()
    convert(name, "small", tmp_path / "bare")
    assert (tmp_path / "bare").is_file()


@pytest.mark.parametrize("name, file", [("lbm", "lbm.pt"), ("stereo", "model.pth")])
def test_a_converted_file_is_found_in_its_folder_but_hides_no_run(name, file, tmp_path, publish):
    convert(name, "small", tmp_path / "out" / file)
    assert find_weights(tmp_path / "out") == tmp_path / "out" / file
    assert publish(tmp_path / "out", "owner/name") / file == find_weights("owner/name")
    for checkpoint in ("00000003.pt", "latest.pt"):
        torch.save({"step": 3}, tmp_path / "out" / checkpoint)
    assert find_weights(tmp_path / "out").name == "00000003.pt"


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["mvdiff", *long_only("stereo")])
def test_only_an_unedited_card_is_replaced(name, tmp_path):
    path = tmp_path / "README.md"
    assert "`small`" in shared(name, "small", tmp_path).text
    assert "`base`" in shared(name, "base", tmp_path).text
    edited = path.read_text() + "Trained on my own images.\n"
    path.write_text(edited)
    for words in ([], ["--overwrite"]):
        assert f"WARNING: {path}" in convert(name, "small", tmp_path, *words)
        assert path.read_text() == edited
    torch.testing.assert_close(state_of(name, tmp_path), state_of(name, "small"))


def test_a_folder_with_other_weights_is_refused(tmp_path):
    convert("moge", "small", f"{tmp_path}/a/")
    before = (tmp_path / "a/model.pt").read_bytes()
    assert "model.pt" in convert("lbm", "small", tmp_path / "a", code=2)
    assert "is an input" in convert("moge", tmp_path / "a", tmp_path / "a", "--overwrite", code=2)
    assert "a .safetensors file" in convert("moge", "small", tmp_path, "--lora_only", code=2)
    assert "is a file" in convert("moge", "small", f"{tmp_path}/a/model.pt/", code=2)
    assert (tmp_path / "a/model.pt").read_bytes() == before

    torch.save({"optimizer": {"param_groups": []}}, tmp_path / "model.pt")  # as plain.py does
    assert "a run's checkpoint" in convert("moge", "small", tmp_path, "--overwrite", code=2)
    torch.save({}, tmp_path / "00000001.pt")
    assert "contains a run's checkpoints" in convert("pi3", "small", tmp_path, code=2)


# ------------------------------------------------------------------------------ each system


@pytest.mark.parametrize("name", ["lbm", "stereo", "moge", "pi3"])
def test_the_card_of_an_official_network_has_its_commands(name, tmp_path):
    config = {"encoder": "dinov2_vits14"} if name == "moge" else {}
    torch.save({"model": KERNELS, "config": config}, tmp_path / "in.pt")
    text = shared(name, tmp_path / "in.pt", tmp_path / "out").text
    assert LOADING[name] in text and "cannot load" not in text


@pytest.mark.parametrize("step", [0, 5])
def test_unchanged_weights_get_a_warning_and_scores_their_units(step, tmp_path):
    best = tmp_path / "run/checkpoint/best.pt"
    best.parent.mkdir(parents=True)
    torch.save({"model": {"a": torch.ones(1)}, "step": step}, best)
    row = {"own": {"abs_rel": 0.5622, "auc@30": 3.148, "mine": 2.0}}
    progress = {"scores": {"0": row, "5": row}, "count": {"own": 3}}
    (tmp_path / "run/progress.json").write_text(json.dumps(progress))
    for target in (tmp_path / "file.safetensors", f"{tmp_path}/out/"):
        output = convert("pi3", tmp_path / "run", target)
        assert ("(step 0)" in output) == (step == 0)
    assert ("hf upload" in output) == (step != 0)
    text = ModelCard.load(tmp_path / "out/README.md").text
    assert ("initial weights, unchanged" in text) == (step == 0)
    assert "| depth AbsRel (%) ↓ | 56.22 | 56.22 |" in text
    assert "| pose AUC@30 (%) ↑ | 3.148 | 3.148 |" in text and "| mine | 2 | 2 |" in text


def test_lbm_names_what_the_official_demos_do_otherwise(tmp_path):
    def told(config: dict, inference: dict) -> str:
        content = {"model": {"a": torch.ones(1)}, "config": config, "inference": inference}
        torch.save(content, tmp_path / "in.pt")
        output = convert("lbm", tmp_path / "in.pt", tmp_path / "lbm.pt")
        stored = torch.load(tmp_path / "lbm.pt", weights_only=True)
        assert stored.get("config", {}) == config and stored.get("inference", {}) == inference
        torch.testing.assert_close(stored["model"], content["model"], rtol=0, atol=0)
        return output

    assert "set_memory_size(20)" in told({}, {})
    assert "set_memory_size(48)" in told({}, {"memory_size": 48})
    assert "set_memory_size" not in told({}, {"memory_size": 12})
    output = told({"visibility_threshold": 0.5, "spatial_penalty": 100}, {})
    assert "model.visibility_treshold = 0.5" in output and "removed in cf39292" in output
    assert "spa_corr_thre: 100" in output and "config:" not in output


@pytest.mark.parametrize(
    "version, encoder", [("v1", "dinov2_vits14"), ("v2", {"backbone": "dinov2_vits14"})]
)
def test_moge_names_the_official_version(version, encoder, tmp_path):
    torch.save({"model": {"a": torch.ones(1)}, "config": {"encoder": encoder}}, tmp_path / "in.pt")
    assert f"--version {version}" in convert("moge", tmp_path / "in.pt", tmp_path / "out.pt")
    card = shared("moge", tmp_path / "in.pt", tmp_path / "out")
    assert f"from moge.model.{version} import MoGeModel" in card.text


def test_a_pt_file_of_pi3_loads_whole_and_by_its_key(tmp_path):
    output = convert("pi3", "small", tmp_path / "pi3.pt")
    assert "from_pretrained" in output  # without a confidence head
    content = torch.load(tmp_path / "pi3.pt", weights_only=True)
    model = import_module("pi3.weights").load_model(tmp_path / "pi3.pt")
    assert not model.load_state_dict(content, strict=False).missing_keys
    model.load_state_dict(content["model"])
    original = ROOT / "pi3/small.safetensors"
    assert (tmp_path / "pi3.pt").stat().st_size < 1.1 * original.stat().st_size


@pytest.mark.parametrize(
    "tensors, config, expected",
    [
        (["a"], {}, {"pos_type": "rope100"}),
        (["a"], {"rope_base": 50.0}, {"pos_type": "rope50"}),
        (["metric_token"], {}, {"use_multimodal": False}),
        (["metric_token", "depth_encoder.a"], {}, {"use_multimodal": True}),
    ],
)
def test_pi3_has_the_arguments_of_the_official_class(tensors, config, expected, tmp_path):
    weights = {name: torch.ones(1) for name in tensors}
    torch.save({"model": weights, "config": config}, tmp_path / "in.pt")
    card = shared("pi3", tmp_path / "in.pt", tmp_path / "out")
    assert read_json(tmp_path / "out/config.json") == expected
    assert load_file(tmp_path / "out/model.safetensors").keys() == set(tensors)
    assert ("import Pi3X" in card.text) == ("metric_token" in tensors)


def assert_official_pipeline(folder: Path) -> None:
    assert read_json(folder / "model_index.json")["unet"] == UNET_CLASS
    unet = read_json(folder / "unet/config.json")
    assert len(unet["down_block_types"]) == len(unet["block_out_channels"])
    vae = read_json(folder / "vae/config.json")
    assert vae["down_block_types"] == ["DownEncoderBlock2D"] * len(vae["block_out_channels"])
    assert vae["up_block_types"] == ["UpDecoderBlock2D"] * len(vae["block_out_channels"])
    assert [read_metadata(file)["format"] for file in folder.glob("*/*.safetensors")] == 3 * ["pt"]


@pytest.mark.expensive
def test_a_run_of_mvdiff_writes_an_official_pipeline(train, tmp_path):
    run = train("mvdiff", "run")
    assert_official_pipeline(run / "pipeline")
    shutil.move(run / "pipeline", tmp_path / "alone")
    card = shared("mvdiff", tmp_path / "alone", tmp_path / "out")
    assert "the included autoencoder" in card.text


@pytest.mark.expensive
def test_folders_of_mvdiff_that_earlier_versions_wrote_are_mended(train, tmp_path):
    old = tmp_path / "old"
    stored = ROOT / "tests/released/13f0513/mvdiff/plain.tar.xz"
    shutil.unpack_archive(stored, tmp_path, filter="data")
    (tmp_path / "plain").rename(old)
    for part in ("vae", "image_encoder", "scheduler"):  # which the archive leaves out
        shutil.copytree(ROOT / "mvdiff/tiny" / part, old / part)
    files = list(old.glob("*/*.safetensors"))
    assert len(files) == 2
    for file in files:
        save_file({key: value.clone() for key, value in load_file(file).items()}, file)
    out = tmp_path / "out"
    convert("mvdiff", old, out)
    assert_official_pipeline(out)
    unchanged = {"model.block_out_channels": "[]", "model.layers_per_block": "null"}
    run = train("mvdiff", "run", init=old, from_scratch="false", **unchanged)
    assert_official_pipeline(run / "pipeline")

    shutil.rmtree(out / ".written")
    index = read_json(out / "model_index.json") | {"unet": ["mvdiffusion", UNET_CLASS[1]]}
    (out / "model_index.json").write_text(json.dumps(index))
    assert "--overwrite" in convert("mvdiff", old, out, code=2)  # as it has no record
    convert("mvdiff", old, out, "--overwrite")
    assert_official_pipeline(out)


# ------------------------------------------------------------------------------ paths and scores


@pytest.mark.expensive
def test_the_card_has_no_path_from_an_argument_that_a_user_added(tmp_path, monkeypatch):
    network = import_module("stereo.model").FoundationStereo
    monkeypatch.setitem(network.__init__.__kwdefaults__, "prior", None)
    weights, about = read_weights(ROOT / "stereo/small.safetensors")
    config = about["config"] | {"prior": "/home/alice/prior.pt"}
    torch.save({"model": weights, "config": config}, tmp_path / "in.pt")
    monkeypatch.setattr("stereo.weights.arguments_of", lambda *_: config)
    card = shared("stereo", tmp_path / "in.pt", tmp_path / "out")
    assert "prior" in card.text and "alice" not in card.content


@pytest.mark.parametrize("name", ["lbm", "pi3"])
def test_stored_arguments_keep_a_path_only_in_a_single_file(name, tmp_path):
    config = {name: "/home/alice/prior.pt", "more": {"lists": ["C:\\alice"], "n": "timm/a"}}
    torch.save({"model": {"a": torch.ones(1)}, "config": config}, tmp_path / "in.pt")
    assert f"`{name}` is a local path" in convert(name, tmp_path / "in.pt", f"{tmp_path}/out/")
    removed = "REMOVED_LOCAL_PATH"
    expected = {name: removed, "more": {"lists": [removed], "n": "timm/a"}}
    assert read_weights(tmp_path / "out")[1]["config"] == expected
    convert(name, tmp_path / "in.pt", tmp_path / "file.pt")
    assert read_weights(tmp_path / "file.pt")[1]["config"] == config


@pytest.mark.expensive
def test_paths_that_other_trainers_recorded_are_dropped(tmp_path):
    theirs, out = tmp_path / "theirs", tmp_path / "out"
    convert("mvdiff", "small", theirs)
    recorded = {"_name_or_path": "alice/runs", "vision_config": {"_name_or_path": "alice/clip"}}
    for file in theirs.glob("*/*config.json"):
        file.write_text(json.dumps(read_json(file) | recorded | {"cache": "/home/alice"}))
    file = theirs / "vae/diffusion_pytorch_model.safetensors"
    tensors = {key: value.clone() for key, value in load_file(file).items()}
    save_file(tensors, file, {"format": "pt", "source": "/home/alice/vae.ckpt"})
    convert("mvdiff", theirs, out / "mvdiff")
    convert("mvdiff", theirs, out / "unet.safetensors")

    convert("stereo", "small", f"{tmp_path}/stereo/")
    with open(tmp_path / "stereo/cfg.yaml", "a") as file:
        file.write("save_dir: alice/runs\nvalid_iters: 7\n")
    convert("stereo", tmp_path / "stereo", f"{out}/stereo/")
    assert yaml.safe_load((out / "stereo/cfg.yaml").read_text())["valid_iters"] == 7
    assert [it for it in out.rglob("*") if it.is_file() and b"alice" in it.read_bytes()] == []


@pytest.fixture
def theirs(tmp_path) -> Path:
    """The folder of weights that descend from `small`, which is under MIT, cut to one tensor."""
    convert("lbm", "small", f"{tmp_path}/theirs/")
    file = tmp_path / "theirs/lbm.pt"
    torch.save(torch.load(file, weights_only=True) | {"model": {"a": torch.ones(1)}}, file)
    return tmp_path / "theirs"


@pytest.mark.expensive
def test_the_card_has_the_scores_of_the_converted_weights(train, tmp_path):
    options = SYSTEMS["moge"].validate | {"validate_every": 1, "val.first": "true"}
    options |= {"optimizer.params.0.lr": 0.01, "ema_decay": 0.5}  # each step changes the score
    run = train("moge", "run", **options, **{"val.keep": "off", "max_steps": 2})
    progress = read_json(run / "progress.json")
    key = "depth_scale_invariant.rel"
    error = {int(step): f"{100 * row['own'][key]:.4g}" for step, row in progress["scores"].items()}
    assert len(set(error.values())) == 3
    row = lambda step: f"| validation | 1 | depth AbsRel (%) ↓ | {error[0]} | {error[step]} |"
    assert row(2) in shared("moge", f"{run}:2", tmp_path / "last").text
    assert row(progress["best"]) in shared("moge", run / "checkpoint/best.pt", tmp_path / "a").text
    unaveraged = run / "checkpoint/00000002.pt"
    assert "No validation scores" in shared("moge", unaveraged, tmp_path / "b").text
    shutil.rmtree(run)
    assert row(2) in shared("moge", tmp_path / "last", tmp_path / "again").text


@pytest.mark.expensive
def test_the_card_has_the_score_of_the_table_and_the_folder_its_licences(
    tmp_path, tmp_path_factory
):
    data = tiny_data(tmp_path_factory, "lbm")
    words = f"--config lbm/configs/own.yaml --init base --data {data}/movi_f --steps 1 --workers 0"
    words += f" --val {data}/tapvid_davis.pkl --data.replay 0 --data.check false --data.frames 2"
    words += f" --data.points 8 --data.min_points 4 --workspace {tmp_path}/run"
    words += " --model.input_size [64,96]"
    table = script("lbm/train.py", *words.split())
    output = script("lbm/tools/convert.py", "-i", tmp_path / "run", "-o", f"{tmp_path}/shared/")
    card = (tmp_path / "shared/README.md").read_text(encoding="utf-8")

    before = re.search(r"^median error \(px\) ↓ +(\S+)", table, re.MULTILINE)[1]
    assert f"| median error (px) ↓ | {float(before):g} |" in card
    assert "`trainers3d.lbm.weights`" in card
    assert "official code cannot load" in output and "official demos" not in output
    licence = (tmp_path / "shared/LICENSE").read_text()
    assert all((ROOT / file).read_text() in licence for file in ("LICENSE", "docs/apache-2.0.txt"))
