"""training/pipeline.py: WORKSPACE/pipeline holds the weights that the run stands for, with the
autoencoder and the image encoder that were named. No former file is lost.
"""

import json
import os
import shutil
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from mvdiff_runs import renders as renders
from mvdiff_runs import small
from repetitions import long_only
from runs import ROOT, checkpoint, difference, script
from safetensors.torch import load, load_file, save_file

from common import dist, hub
from common.images import read_image
from mvdiff import train as trainer
from mvdiff import weights
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.training import pipeline

FILES = {"vae": "diffusion_pytorch_model.safetensors", "image_encoder": "model.safetensors"}
SD_VAE = "stabilityai/sd-vae-ft-mse"


@pytest.fixture
def run(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def train(renders, run):
    words = small(renders, run, "steps=3 save_every=1 data.check=false")
    return lambda *more, code=0: script(*words, *more, code=code)


def exported(folder) -> dict:
    return weights.load_model(folder / "pipeline").unet.state_dict()


def is_of_step(folder, step: int) -> bool:
    return not difference(exported(folder), checkpoint(folder, step, "ema")["model"])


def at_each_step(monkeypatch, action) -> None:
    monkeypatch.setattr(dist, "seed_step", lambda seed, step: action(step))


@pytest.mark.expensive
@pytest.mark.parametrize("start", ["none", "1"])
def test_starting_over_or_going_back_keeps_the_former_one(start, train, run, monkeypatch):
    train()
    assert is_of_step(run, 3)
    former = exported(run)
    stale = []
    at_each_step(monkeypatch, lambda _: stale.extend(run.glob("pipeline/unet/*.safetensors")))
    train(f"checkpoint={start}", "lr=5e-3", "max_steps=2")
    assert not stale and is_of_step(run, 2)
    assert not difference(exported(run / "earlier_1"), former) and is_of_step(run / "earlier_1", 3)


@pytest.mark.expensive
def test_a_stopped_run_exports_its_last_step(train, run, monkeypatch):
    train("max_steps=1")
    at_each_step(monkeypatch, lambda _: os.kill(os.getpid(), signal.SIGTERM))
    train(code=128 + signal.SIGTERM)
    assert is_of_step(run, 2) and not (run / "earlier_1").exists()


@pytest.mark.expensive
def test_refused_commands_leave_it_as_it_is(train, run):
    train("lr=2e-3", "max_steps=2")
    assert "--lr" in train(code=2)
    assert "--overfit" in train("lr=2e-3", "--overfit", code=2)
    assert "lr" in train("lr=3e-3", "max_steps=2", code=2).splitlines()[-1]  # it has no step left
    assert is_of_step(run, 2)


@pytest.mark.expensive
def test_one_that_no_run_has_written_is_copied_and_may_be_the_start(train, run, tmp_path):
    train(f"workspace={tmp_path / 'first'}")
    shutil.copytree(tmp_path / "first/pipeline", run / "pipeline")
    train(f"init={run / 'pipeline'}", "from_scratch=false")
    assert not difference(exported(run / "earlier_1"), exported(tmp_path / "first"))
    assert is_of_step(run, 3)


@pytest.mark.expensive
def test_a_resume_needs_no_init(train, run, tmp_path):
    shutil.copytree(weights.TINY, tmp_path / "start")
    train(f"init={tmp_path / 'start'}", "max_steps=1")
    shutil.rmtree(tmp_path / "start")
    assert "resumed at step 1" in train(f"init={tmp_path / 'start'}")
    assert is_of_step(run, 3)


@pytest.mark.expensive
def test_a_file_as_checkpoint_replaces_only_the_unet(train, run, tmp_path):
    """Even with `from_scratch`, which tiny.yaml sets. The first step has the rate 0."""
    first, file = tmp_path / "first", tmp_path / "unet.safetensors"
    train(f"workspace={first}")
    script("mvdiff/tools/convert.py", "-i", first, "-o", file)
    train(f"checkpoint={file}", "max_steps=1")
    assert not difference(exported(run), exported(first))
    assert "resumed at step 1" in train(f"checkpoint={file}")


@pytest.mark.expensive
def test_lora_factors_learn_and_are_merged(train, run, tmp_path):
    first = tmp_path / "first"
    train(f"workspace={first}")
    train(f"init={first}", "from_scratch=false", "lora=2")
    changed = difference(exported(run), exported(first))
    assert changed and all(".to_" in name and "lora" not in name for name in changed)
    assert not difference(exported(run), weights.load_model(run).unet.state_dict())


@pytest.mark.expensive
def test_ranks_with_different_frozen_parts_are_refused(monkeypatch, tmp_path):
    cfg = trainer.parse(["--config", str(ROOT / "mvdiff/configs/tiny.yaml")])
    workspace = type("Workspace", (), {"cfg": cfg, "folder": tmp_path, "origin": None})
    other = weights.load_frozen(weights.weights_folders(cfg))
    monkeypatch.setattr(dist, "world_size", lambda: 2)

    def gather(own):
        theirs = {"the weights of parts.vae": pipeline.hash_weights(other.vae)[:12]}
        return [own, ("other", own[1] | theirs)]

    monkeypatch.setattr(dist, "gather", gather)
    pipeline.Pipeline(workspace, {})
    other.vae.quant_conv.bias.add_(1)
    with pytest.raises(ValueError, match=r"parts\.vae"):
        pipeline.Pipeline(workspace, {})


# ------------------------------------------------------------------------------ the frozen parts


def write_part(folder: Path, part: str, factor: float, name: str = "") -> Path:
    """The included part with all weights scaled."""
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(weights.TINY / part / "config.json", folder)
    tensors = load_file(weights.TINY / part / FILES[part])
    path = folder / (name or FILES[part])
    save_file({key: factor * value for key, value in tensors.items()}, path)
    return path


def factor_of(run: Path, part: str) -> float:
    total = lambda root: sum(it.float().norm() for it in weights.read_part(root, part).values())
    return round(float(total(run) / total(weights.TINY)), 2)


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.expensive
@pytest.mark.parametrize("part", ["vae", *long_only("image_encoder")])
def test_the_named_file_is_used_and_a_resume_keeps_it(part, train, run, tmp_path):
    write_part(tmp_path / "models" / part, part, 0.9)
    write_part(tmp_path / "models/mine", part, 0.8)
    named = write_part(tmp_path / "models/mine", part, 1.1, "model.fp16.safetensors")
    train("max_steps=1")
    output = train(f"parts.{part}={named}", "max_steps=2", code=2)
    assert f"--parts.{part}" in output.splitlines()[-1]
    train(f"parts.{part}={named}", "checkpoint=none", "max_steps=1")
    assert factor_of(run, part) == 1.1 and factor_of(run / "earlier_1", part) == 1
    assert len(list((run / "pipeline" / part).glob("*.safetensors"))) == 1

    other = tmp_path / "models" / part
    for more in ([f"parts.{part}={other}"], []):
        assert f"--parts.{part} {named}" in train(*more, "max_steps=2", code=2)
    shutil.rmtree(named.parent)
    train(f"parts.{part}={named}", "max_steps=2")
    assert factor_of(run, part) == 1.1

    script("mvdiff/tools/convert.py", "-i", run, "-o", tmp_path / "shared")
    assert contents(tmp_path / "shared" / part).keys() == {"config.json", FILES[part]}
    assert factor_of(tmp_path / "shared", part) == 1.1


@pytest.mark.parametrize("named, factor", [(FILES["vae"], 0.9), ("model.fp16.safetensors", 1.1)])
def test_a_pipeline_that_is_its_own_source_loses_no_file(named, factor, tmp_path):
    folder = tmp_path / "vae"
    write_part(folder, "vae", 0.9)
    write_part(folder, "vae", 1.1, "model.fp16.safetensors")
    roots = dict.fromkeys(weights.PARTS, weights.TINY) | {"vae": folder / named}
    weights.start_pipeline(tmp_path, roots, weights.load_frozen(roots), {})
    assert factor_of(tmp_path, "vae") == factor
    assert len(list(folder.glob("*.safetensors*"))) == 2


@pytest.mark.expensive
def test_resuming_loses_no_file_of_the_user_and_adds_none(train, tmp_path):
    pipeline = tmp_path / "run/pipeline"
    train("max_steps=1")
    for part, name in FILES.items():
        write_part(tmp_path / part, part, 1.2, name.replace(".safe", ".fp16.safe"))
        write_part(tmp_path / part, part, 1.3, "tuned.safetensors")
        for file in (tmp_path / part).glob("*.safetensors"):
            shutil.copy(file, pipeline / part)
    before = {part: contents(pipeline / part) for part in FILES}
    for steps in (1, 2):  # the same command, and a resume
        train(f"max_steps={steps}")
        assert {part: contents(pipeline / part) for part in FILES} == before


@pytest.mark.expensive
@pytest.mark.parametrize("name", [FILES["vae"], "a_model.safetensors"])
def test_a_file_that_would_be_loaded_instead_is_renamed_once(name, tmp_path):
    """It replaces the standard file, or comes before it."""
    roots = dict.fromkeys(weights.PARTS, weights.TINY)
    frozen = weights.load_frozen(roots)
    weights.start_pipeline(tmp_path, roots, frozen, {})
    mine = []
    for factor in (1.2, 1.3):
        mine.append(write_part(tmp_path / "vae", "vae", factor, name).read_bytes())
        for _ in range(2):
            weights.start_pipeline(tmp_path, roots, frozen, {})
            files = contents(tmp_path / "vae")
            assert set(mine) < set(files.values()) and len(files) == 2 + len(mine)
            assert factor_of(tmp_path, "vae") == 1


@pytest.mark.slow
def test_a_replaced_standard_file_survives_resumes(train, tmp_path):
    """With a variant beside it, the run copies its own autoencoder again."""
    folder = tmp_path / "run/pipeline/vae"
    train("max_steps=1")
    mine = load(write_part(folder, "vae", 1.2).read_bytes())
    write_part(folder, "vae", 1.2, "model.fp16.safetensors")
    train("max_steps=2")
    files = contents(folder)
    kept = [load(content) for name, content in files.items() if name.startswith(FILES["vae"])]
    assert any(not difference(mine, tensors) for tensors in kept)
    train("max_steps=3")
    assert contents(folder) == files


@pytest.mark.slow
def test_a_run_that_continues_another_keeps_its_parts(train, tmp_path):
    first, run = tmp_path / "first", tmp_path / "run"
    named, other = (write_part(tmp_path / str(it), "vae", it).parent for it in (0.9, 1.1))
    train(f"workspace={first}", f"parts.vae={named}", "max_steps=1")
    shutil.rmtree(named)
    words = f"checkpoint={first}", "max_steps=2"
    assert f"--parts.vae {named}" in train(*words, f"parts.vae={other}", code=2)
    assert "resumed at step 1" in train(*words, f"parts.vae={named}")
    assert factor_of(run, "vae") == 0.9 and not (run / "earlier_1").exists()


@pytest.fixture
def repository(tmp_path, monkeypatch) -> Path:
    """The folder of owner/vae on a pretended hub, whose files are cached one by one."""
    import huggingface_hub

    served, cache = tmp_path / "hub", tmp_path / "cache"
    write_part(served, "vae", 0.9)
    write_part(served, "vae", 1.1, "ema.safetensors")
    cache.mkdir()

    def download(repo, file, revision):
        if (served / file).exists():
            shutil.copy(served / file, cache / file)
        if not (cache / file).exists():
            cause = OSError()
            cause.response = SimpleNamespace(status_code=404)
            raise huggingface_hub.errors.LocalEntryNotFoundError(file) from cause
        return str(cache / file)

    def cached(repo, file, revision):
        return str(cache / file) if (cache / file).exists() else None

    monkeypatch.setattr(huggingface_hub, "try_to_load_from_cache", cached)
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    return served


@pytest.mark.expensive
def test_a_file_of_a_repository_may_be_named(repository, train, tmp_path):
    train("parts.vae=owner/vae/ema.safetensors", "max_steps=1")
    assert factor_of(tmp_path / "run", "vae") == 1.1
    assert "--parts.vae" in train(f"parts.vae={repository}", "max_steps=2", code=2)
    assert "resumed at step 1" in train("parts.vae=owner/vae/ema.safetensors", "max_steps=2")
    assert factor_of(tmp_path / "run", "vae") == 1.1


@pytest.mark.parametrize("has_standard_file", [True, False])
def test_a_cached_variant_does_not_hide_the_standard_file(has_standard_file, repository):
    if not has_standard_file:
        (repository / FILES["vae"]).unlink()
    assert factor_of("owner/vae/ema.safetensors", "vae") == 1.1
    assert factor_of("owner/vae", "vae") == (0.9 if has_standard_file else 1.1)


def test_a_file_without_its_config_is_refused(train, tmp_path):
    write_part(tmp_path / "vae", "vae", 0.9)
    named = write_part(tmp_path / "mine", "vae", 1.1)
    named.with_name("config.json").unlink()
    assert f"error: parts.vae: cannot load {named}" in train(f"parts.vae={named}", code=2)


def test_another_scaling_factor_gets_another_cache(renders, tmp_path):
    config = write_part(tmp_path / "vae", "vae", 1).with_name("config.json")
    _, *options = small(renders, tmp_path / "run")
    options += [f"parts.vae={config.parent}", "data.max_objects=1", "data.background=white"]
    for factor in (1.0, 0.5):
        config.write_text(json.dumps(json.loads(config.read_text()) | {"scaling_factor": factor}))
        output = script("mvdiff/tools/data.py", "cache", tmp_path / "cache", *options)
        assert "1 written, 0 kept" in output


@pytest.mark.expensive
def test_a_unet_with_another_autoencoder_is_refused(train):
    with pytest.raises(ValueError, match=r"12 latent channels.* 24: .*--checkpoint"):
        weights.load_model("base", unet=weights.SMALL)
    output = train("init=small", "from_scratch=false", "parts.vae=mvdiff/base", code=2)
    assert "parts.vae" in output and "--from_scratch" in output


@pytest.mark.parametrize("ending, factor", [("", 0.9), ("@v1", 0.9), ("/ema.safetensors", 1.1)])
def test_a_repository_may_have_the_files_at_its_top(ending, factor, repository):
    """On a mirror, whose 404 lacks the header by which the client knows a missing file."""
    assert factor_of(f"owner/vae{ending}", "vae") == factor


@pytest.mark.slow
def test_stable_diffusions_autoencoder_gives_a_photograph_back(fetch):
    fetch(f"{SD_VAE}/config.json")
    assert hub.is_name(SD_VAE)
    vae = weights.load_part(AutoencoderKL, SD_VAE, "vae")
    image = torch.tensor(read_image(ROOT / "demo/cup.jpg")).permute(2, 0, 1)[None] / 127.5 - 1
    image = torch.nn.functional.interpolate(image, (192, 256), mode="area")
    with torch.no_grad():
        latent, _ = vae.encode(image)
        error = (vae.decode(latent) - image).square().mean() / 4
    assert latent.shape == (1, 4, 24, 32) and 0.5 < latent.std() < 1.5
    assert -10 * error.log10() > 26
