"""What tools/convert.py writes for the official code and for Hugging Face.

The names, keys and metadata were read in the official code at these commits: LBM cf39292,
FoundationStereo 6e88068, MoGe 0744441, Pi3 9fa3ddb, and Wonder3D d894f82 with diffusers 0.19.3 and
transformers 4.31.
"""

import json
import shutil
from importlib import import_module
from pathlib import Path

import pytest
import torch
import yaml
from fine_tunings import convert
from huggingface_hub import ModelCard, constants
from repetitions import long_only, one_of
from runs import ROOT, script
from safetensors.torch import load_file, save_file
from systems import NAMES, SYSTEMS, tiny_data

from common import hub, provenance
from common.tensors import read_metadata
from common.weights import find_weights, read_weights
from lbm.weights import IMAGENET
from stereo.weights import BRANCHES, LOOKUP_KERNEL, PATCH_KERNEL

OURS = "Some of the weights that these derive from are under this licence:\n\n"
OURS += (ROOT / "LICENSE").read_text()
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
KERNELS = {LOOKUP_KERNEL: torch.zeros(1), PATCH_KERNEL: torch.zeros(384)}  # all that stereo needs
UNET_CLASS = ["mvdiffusion.models.unet_mv2d_condition", "UNetMV2DConditionModel"]


def shared(name: str, source, folder: Path, *words) -> ModelCard:
    convert(name, source, f"{folder}/", *words)
    return ModelCard.load(folder / "README.md")


def state_of(name: str, source) -> dict:
    model = import_module(f"{name}.weights").load_model(source)
    return (model.unet if name == "mvdiff" else model).state_dict()


def read_json(path: Path):
    return json.loads(path.read_text())


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """A function that puts a folder into Hugging Face's cache, which is all that tests reach."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))

    def put(folder: Path, repo: str) -> Path:
        model = tmp_path / "cache" / f"models--{repo.replace('/', '--')}"
        (model / "refs").mkdir(parents=True)
        (model / "refs" / "main").write_text(40 * "a")
        return shutil.copytree(folder, model / "snapshots" / (40 * "a"))

    return put


@pytest.fixture
def train(tmp_path, tmp_path_factory):
    """A function that trains one step into a folder of `tmp_path`."""

    def run(name: str, folder: str, **options) -> Path:
        system = SYSTEMS[name]
        short = system.one | {"max_steps": 1, "workers": 0, "accumulation": 1}
        script(*system.words(tiny_data(tmp_path_factory, name), tmp_path / folder, short, options))
        return tmp_path / folder

    return run


def strip(source: Path, target: Path) -> Path:
    """The weights and arguments of a run or file, as another program would save them."""
    weights, about = read_weights(source)
    target.parent.mkdir(exist_ok=True)
    torch.save({"model": weights, "config": about["config"]}, target)
    return target


# ------------------------------------------------------------------------------ the folder


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge", "pi3"))
def test_a_folder_has_the_official_files_and_loads_by_path_and_by_name(name, tmp_path, publish):
    folder = tmp_path / "yes: [1.0].pt"
    card = shared(name, "small", folder)
    files = {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}
    assert {file for file in files if not file.startswith(".written")} == {
        *FILES[name],
        "README.md",
        "LICENSE",
    }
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
        assert f"WARNING: {path} is kept" in convert(name, "small", tmp_path, *words)
        assert path.read_text() == edited
    torch.testing.assert_close(state_of(name, tmp_path), state_of(name, "small"))


def test_a_folder_with_other_weights_is_refused(tmp_path):
    convert("moge", "small", f"{tmp_path}/a/")
    before = (tmp_path / "a/model.pt").read_bytes()
    assert "contains other weights (model.pt)" in convert("lbm", "small", tmp_path / "a", code=2)
    assert "is an input" in convert("moge", tmp_path / "a", tmp_path / "a", "--overwrite", code=2)
    assert "a .safetensors file" in convert("moge", "small", tmp_path, "--lora_only", code=2)
    assert "is a file" in convert("moge", "small", f"{tmp_path}/a/model.pt/", code=2)
    assert (tmp_path / "a/model.pt").read_bytes() == before

    torch.save({"optimizer": {"param_groups": []}}, tmp_path / "model.pt")  # as plain.py does
    assert "a run's checkpoint" in convert("moge", "small", tmp_path, "--overwrite", code=2)
    torch.save({}, tmp_path / "00000001.pt")
    assert "contains a run's checkpoints" in convert("pi3", "small", tmp_path, code=2)


# ------------------------------------------------------------------------------ each system


@pytest.mark.parametrize(
    "name, config",
    [
        ("lbm", {}),
        ("stereo", {}),
        ("moge", {"encoder": "dinov2_vits14"}),
        ("pi3", {}),
    ],
)
def test_the_card_of_an_official_network_has_its_commands(name, config, tmp_path):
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
        assert ("initial weights (step 0), unchanged" in output) == (step == 0)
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
    assert "from_pretrained loads them silently" in output  # without a confidence head
    content = torch.load(tmp_path / "pi3.pt", weights_only=True)
    model = import_module("pi3.weights").load_model(tmp_path / "pi3.pt")
    assert not model.load_state_dict(content, strict=False).missing_keys
    model.load_state_dict(content["model"])
    assert (tmp_path / "pi3.pt").stat().st_size < 1.1 * (
        ROOT / "pi3/small.safetensors"
    ).stat().st_size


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


# ------------------------------------------------------------------------------ origin and licence


def test_the_licences_are_those_of_the_published_networks():
    networks = [IMAGENET, *(BRANCHES[size] for size in ("vits", "vitb", "vitl"))]
    for name in set(NAMES) - {"stereo"}:
        networks += import_module(f"{name}.weights").NETWORKS
    for network in networks:
        terms = provenance.published(hub.NAME.fullmatch(network.source)["repo"])
        assert provenance.licence_title(terms).partition(",")[0] in network.terms, network


def test_base_names_its_published_part(tmp_path):
    copy = shutil.copy(ROOT / "lbm/base.safetensors", tmp_path / "copy.safetensors")
    card = shared("lbm", copy, tmp_path / "out")
    assert (card.data.license, card.data.base_model) == ("apache-2.0", "timm/resnet18.a1_in1k")


@pytest.mark.expensive
def test_unknown_weights_have_an_unknown_licence(tmp_path):
    source = strip(ROOT / "lbm/small.safetensors", tmp_path / "alice/lbm.pt")
    card = shared("lbm", source, tmp_path / "out")
    assert card.data.license == "unknown" and "weights of unknown origin" in card.text
    assert "MIT" not in card.content and "alice" not in card.content

    (tmp_path / "alice/README.md").write_text("---\nlicense: gpl-3.0\n---\n")
    assert shared("lbm", source, tmp_path / "out").data.license == "gpl-3.0"


@pytest.mark.parametrize("value", ["made by me", "[1]", '{"origins": [{"name": 1}]}'])
def test_another_program_s_provenance_is_ignored(value, tmp_path):
    save_file({"a": torch.ones(1)}, tmp_path / "in.safetensors", {"provenance": value})
    assert shared("lbm", tmp_path / "in.safetensors", tmp_path / "out").data.license == "unknown"


@pytest.mark.expensive
def test_the_published_file_of_stereo_is_non_commercial(tmp_path):
    about = read_weights(ROOT / "stereo/small.safetensors")[1]
    torch.save({"model": KERNELS, "global_step": 9, "epoch": 3}, tmp_path / "model_best_bp2.pth")
    (tmp_path / "cfg.yaml").write_text(yaml.safe_dump(about["config"]))
    data = shared("stereo", tmp_path / "model_best_bp2.pth", tmp_path / "out").data
    assert (data.license, data.license_name) == ("other", "non-commercial-research")
    assert data.license_link == "https://github.com/NVlabs/FoundationStereo"
    again = lambda: convert("stereo", tmp_path / "model_best_bp2.pth", tmp_path / "out")
    assert f"no licence text found for non-commercial-research ({data.license_link})" in again()
    (tmp_path / "LICENSE").write_text("MIT, for the project that the file was downloaded into.\n")
    assert "no licence text" in again() and not (tmp_path / "out/LICENSE").exists()
    (tmp_path / "LICENSE").write_text("NVIDIA's terms.\n")
    assert "no licence text" not in again()
    assert (tmp_path / "out/LICENSE").read_text() == "NVIDIA's terms.\n"


@pytest.mark.parametrize(
    "licence, expected",
    [
        ("bsd-2-clause", "cc-by-nc-4.0"),
        ("cc-by-4.0", "cc-by-nc-4.0"),
        ("cc-by-nc-sa-4.0", "cc-by-nc-sa-4.0"),
        ("other", "other"),
    ],
)
def test_a_later_card_cannot_allow_commercial_use(licence, expected):
    origins = [{"name": "local weights", "license": licence}, provenance.published("yyfz233/Pi3")]
    assert provenance.strictest(origins) == {"license": expected}


def test_the_published_file_of_pi3_is_known_in_its_usual_place(tmp_path):
    file = tmp_path / "ckpts/Pi3/model.safetensors"
    file.parent.mkdir(parents=True)
    save_file({"a": torch.ones(1)}, file)
    assert "Judging by the file's name" in assert_from_pi3(file, tmp_path).text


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
def test_a_card_that_is_unclear_never_gives_our_licence(theirs, tmp_path):
    expected = {
        "license: [mit, cc-by-nc-4.0, apache-2.0]\n---\n": "cc-by-nc-4.0",
        "license: CC-BY-NC-4.0\r\n--- \r\nby Ren\xe9": "cc-by-nc-4.0",
        "license: cc-by-nc-4.0\n---": "cc-by-nc-4.0",
        "license: {name: research}\n---\n": "unknown",
        "license: [mit, 1]\n---\n": "unknown",
        "license: unknown\n---\n": "unknown",
        "license: research: only\n---\n": "unknown",
        "license: mit\n": "unknown",
        "tags: [tracker]\n---\n": "unknown",
    }
    for header, licence in expected.items():
        (theirs / "README.md").write_bytes(f"---\n{header}".encode("cp1252"))
        assert shared("lbm", theirs, tmp_path / "out").data.license == licence, header
    (theirs / "README.md").write_text("---\nlicense: cc-by-nc-4.0\n---\n")
    renamed = (theirs / "lbm.pt").rename(theirs / "tracker.pt")
    assert shared("lbm", renamed, tmp_path / "out").data.license == "cc-by-nc-4.0"


@pytest.mark.expensive
def test_a_model_whose_card_was_not_downloaded_has_an_unknown_licence(theirs, tmp_path, publish):
    (theirs / "README.md").unlink()
    assert shared("lbm", theirs, tmp_path / "out").data.license == "mit"
    publish(theirs, "owner/name")
    assert shared("lbm", "owner/name", tmp_path / "out").data.license == "unknown"


@pytest.mark.expensive
def test_the_text_of_a_licence_is_passed_on_or_asked_for(theirs, tmp_path):
    out = tmp_path / "out"
    header = "license: other\nlicense_name: research\nlicense_link: terms.md"
    (theirs / "README.md").write_text(f"---\n{header}\n---\n")
    assert "WARNING: no licence text found for research" in convert("lbm", theirs, f"{out}/")
    (theirs / "terms.md").write_text("For research only.\n")
    assert "no licence text" not in convert("lbm", theirs, out)
    convert("lbm", theirs, tmp_path / "alone.pt")
    shutil.rmtree(theirs)
    for source in (out, tmp_path / "alone.pt"):
        data = shared("lbm", source, tmp_path / "again").data
        assert (data.license, data.license_link) == ("other", "LICENSE")
        assert (tmp_path / "again/LICENSE").read_text() == f"For research only.\n\n{OURS}"

    convert("lbm", "small", tmp_path / "again")
    assert (tmp_path / "again/LICENSE").read_text() == OURS
    (tmp_path / "again/LICENSE").write_text("My terms.\n")
    assert "LICENSE is kept" in convert("lbm", out, tmp_path / "again")
    assert (tmp_path / "again/LICENSE").read_text() == "My terms.\n"


def test_a_licence_file_counts_without_a_card(theirs, tmp_path):
    (theirs / "README.md").unlink()
    (theirs / "LICENSE.md").write_text("For research only.\n")
    assert shared("lbm", theirs, tmp_path / "out").data.license == "unknown"
    assert (tmp_path / "out/LICENSE").read_text() == f"For research only.\n\n{OURS}"
    assert provenance.of_folder(ROOT) == {}  # it covers the code, not weights that were put there


def test_names_stay_text_in_the_metadata(tmp_path, publish):
    convert("lbm", "small", f"{tmp_path}/a/")
    (tmp_path / "a/README.md").write_text("---\nlicense: other\nlicense_name: 'no: #1'\n---\n")
    publish(tmp_path / "a", "1e3/null")
    data = shared("lbm", "1e3/null", tmp_path / "out").data
    assert (data.base_model, data.license, data.license_name) == ("1e3/null", "other", "no: #1")


@pytest.fixture
def official(train, tmp_path, publish) -> Path:
    """A tiny Pi3 in the place of the published one. Returns its file."""
    weights, about = read_weights(train("pi3", "scratch"))
    (tmp_path / "published").mkdir()
    metadata = {"config": json.dumps(about["config"])}
    save_file(weights, tmp_path / "published/model.safetensors", metadata)
    return publish(tmp_path / "published", "yyfz233/Pi3") / "model.safetensors"


def assert_from_pi3(source, folder: Path, *words) -> ModelCard:
    card = shared("pi3", source, folder / "out", *words)
    assert (card.data.license, card.data.base_model) == ("cc-by-nc-4.0", "yyfz233/Pi3")
    assert "unknown" not in card.content and str(folder) not in card.content
    return card


@pytest.mark.expensive
def test_a_run_that_stored_only_names_has_an_unknown_licence(official, train, tmp_path):
    first = train("pi3", "first", init="official")
    second = train("pi3", "second", init=first)
    for run, init in {first: "official", second: first}.items():
        record = {"weights": {"init": (str(init), "digest")}}  # as version 0.11 wrote them
        torch.save({"record": record}, run / "checkpoint/00000001_optimizer.pt")
        file = find_weights(run)
        content = torch.load(file, weights_only=True)
        content.pop("provenance", None)
        torch.save(content, file)
    card = shared("pi3", second, tmp_path / "out")
    assert card.data.license == "unknown" and str(tmp_path) not in card.content


@pytest.mark.expensive
def test_weights_without_stored_origins_have_an_unknown_licence(tmp_path):
    weights, about = read_weights(ROOT / "pi3/small.safetensors")
    content = {"model": weights, "config": about["config"]}
    torch.save(content | {"recipe": {"init": "alice/gone"}}, tmp_path / "model.pt")
    card = shared("pi3", tmp_path / "model.pt", tmp_path / "out")
    assert card.data.license == "unknown" and "alice" not in card.content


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
def test_the_origin_survives_lora_and_further_fine_tuning(official, train, tmp_path):
    first = train("pi3", "first", init="official", lora=2)
    train("pi3", "first", init="official", lora=2, max_steps=2)  # resumed
    convert("pi3", first, tmp_path / "factors.safetensors", "--lora_only")
    second = train("pi3", "second", init=first)
    continued = train("pi3", "continued", init=first, checkpoint=second, max_steps=2)
    shutil.rmtree(first)
    assert_from_pi3(second, tmp_path)
    shutil.rmtree(second)
    assert_from_pi3(continued, tmp_path)

    folder = shutil.move(tmp_path / "out", tmp_path / "folder")
    third = train("pi3", "third", checkpoint=folder)
    shutil.rmtree(folder)
    assert "No validation scores" in assert_from_pi3(third, tmp_path).text

    by_hand = strip(official, tmp_path / "by_hand.pt")
    assert_from_pi3(by_hand, tmp_path, "--lora", tmp_path / "factors.safetensors")


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["mvdiff", *long_only("lbm", "stereo", "moge", "pi3")])
def test_a_run_stores_what_it_started_from(name, train, tmp_path, publish):
    card = shared(name, train(name, "scratch"), tmp_path / "first")
    assert "- random weights" in card.text
    assert name == "mvdiff" or card.data.license == "unknown"  # its autoencoder is included
    (tmp_path / "first/README.md").write_text("---\nlicense: cc-by-nc-4.0\n---\n")
    publish(tmp_path / "first", "owner/first")
    scratch = {"from_scratch": "false"} if name == "mvdiff" else {}
    run = train(name, "run", init="owner/first", **scratch)
    shutil.rmtree(tmp_path / "cache")
    data = shared(name, run, tmp_path / "second").data
    assert (data.license, data.base_model) == ("cc-by-nc-4.0", "owner/first")
