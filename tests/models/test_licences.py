"""The card and LICENSE of converted weights name all that they derive from, and its terms."""

import json
import shutil
from importlib import import_module
from pathlib import Path

import pytest
import torch
import yaml
from fine_tunings import convert
from huggingface_hub import ModelCard
from repetitions import long_only
from runs import ROOT
from safetensors.torch import save_file
from shared_weights import KERNELS, shared
from shared_weights import publish as publish
from shared_weights import train as train
from systems import NAMES

from common import hub, provenance
from common.weights import read_weights
from lbm.weights import IMAGENET
from stereo.weights import BRANCHES

OURS = "Some of the weights that these derive from are under this licence:\n\n"
OURS += (ROOT / "LICENSE").read_text()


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


@pytest.mark.parametrize(
    "about",
    [
        {},
        {"recipe": {"init": "alice/gone"}},  # as earlier versions stored it
        *({"provenance": it} for it in ("made by me", "[1]", '{"origins": [{"name": 1}]}')),
    ],
    ids=str,
)
def test_weights_without_our_record_have_the_licence_of_their_folder(about, tmp_path):
    (tmp_path / "alice").mkdir()
    if "provenance" in about:  # of another program
        source = tmp_path / "alice/model.safetensors"
        save_file({"a": torch.ones(1)}, source, about)
    else:
        source = tmp_path / "alice/lbm.pt"
        torch.save({"model": {"a": torch.ones(1)}} | about, source)
    card = shared("lbm", source, tmp_path / "out")
    assert card.data.license == "unknown" and "unknown origin" in card.text
    assert "MIT" not in card.content and "alice" not in card.content

    (tmp_path / "alice/README.md").write_text("---\nlicense: gpl-3.0\n---\n")
    assert shared("lbm", source, tmp_path / "out").data.license == "gpl-3.0"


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
    output = convert("lbm", theirs, f"{out}/")
    assert "no licence text" in output and "research" in output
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

    weights, about = read_weights(official)  # saved as by another program, without an origin
    torch.save({"model": weights, "config": about["config"]}, tmp_path / "bare.pt")
    assert_from_pi3(tmp_path / "bare.pt", tmp_path, "--lora", tmp_path / "factors.safetensors")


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


@pytest.mark.rule
def test_the_licence_texts_that_travel_with_common_are_the_repositorys():
    for name, file in (("mit", "LICENSE"), ("apache-2.0", "docs/apache-2.0.txt")):
        copy = ROOT / "common/licence_texts" / f"{name}.txt"
        assert copy.read_bytes() == (ROOT / file).read_bytes()
