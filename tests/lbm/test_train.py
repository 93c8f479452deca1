"""lbm/train.py as a user runs it: the official flags and files, starts from weights, mistakes."""

import csv
import json
from argparse import Namespace

import lbm_runs
import pytest
import torch
from repetitions import repetition
from runs import ROOT, checkpoint, log_of, metrics, run, script
from systems import SYSTEMS, tiny_data
from torchvision.models import resnet18

from common import config
from common.config import Config
from common.weights import read_weights
from lbm import train
from lbm.model import LBM
from lbm.options import parse
from lbm.train import build_optimizer
from lbm.weights import SMALL

TINY = """lbm/train.py --config lbm/configs/tiny.yaml --T 4 --N 16 --input_size [64,96]
    --embed_dim 32 --memory_size 4 --min_points 4 --log_every 1 --vis_every 0 --tapvid_root null
    --workers 0 --data.check false""".split()


@pytest.fixture(scope="session")
def clips(tmp_path_factory):
    return lbm_runs.clips(tmp_path_factory)


@pytest.fixture(scope="session")
def trained(tmp_path_factory):
    return lbm_runs.trained(tmp_path_factory)


@repetition
def test_the_official_flags_train_validate_and_evaluate_on_two_ranks(clips, trained, tmp_path):
    assert "each of 2 samples" in log_of(trained)
    assert "attention kernel: torch" in log_of(trained)
    assert (trained / "checkpoint" / "best.pt").exists()
    logged = metrics(trained)[2]
    expected = "loss/classification train/lr train/grad_norm time/data val/aj"
    assert set(expected.split()) <= logged.keys()
    assert (trained / "vis" / "step_00000002" / "train_tracks.png").exists()

    scores = tmp_path / "new" / "scores.json"
    words = f"lbm/eval.py --checkpoint {trained} --data {clips}/tapvid_davis.pkl --limit 2".split()
    words += ["--memory_size", "8"]
    output = run(*words, "--baselines", "--out", scores, ranks=2)
    assert "points never move" in output and "Lucas-Kanade" in output  # the baselines' rows
    mine = json.loads(scores.read_text())[trained.name]
    assert len(mine["per_video"]) == 2
    for name in ("oa", "delta_avg"):  # the scores are those of the weights saved with them
        assert mine[name] == pytest.approx(logged[f"val/{name}"], abs=1e-9), name
    # A table for a name that ends in .csv, and the network's shape from the run's config
    script(*words, "--config", trained / "config.yaml", "--out", scores.with_suffix(".csv"))
    rows = list(csv.DictReader(scores.with_suffix(".csv").open()))
    assert [row["video"] for row in rows] == [row["video"] for row in mine["per_video"]]
    assert float(rows[0]["oa"]) == pytest.approx(mine["per_video"][0]["oa"])


@pytest.mark.expensive
@pytest.mark.parametrize(
    "arguments, message",
    [
        ("--movi_f_root no/such/folder", "no/such/folder"),
        ("--epoch_nun 3", "'epochs'"),
        ("--bs many", "'batch_size'"),
        ("--tapvid_root no/such.pkl", "no/such.pkl"),
        ("--checkpoint no/such.pt", "no/such.pt"),
        ("--checkpoint 77", "77"),
        ("--init no/such.pt", "no/such.pt"),
        ("--input_size [50,60]", "input_size"),
        ("--trained_stages 4", "trained_stages"),
        ("--compile onn", "compile"),
        ("--validation", "val.root"),
    ],
)
def test_a_mistake_gives_one_line_and_leaves_nothing(clips, tmp_path, arguments, message):
    words = (*TINY, "--movi_f_root", clips / "movi_f", "--workspace", tmp_path / "bad")
    lines = script(*words, *arguments.split(), code=2).splitlines()
    assert lines[-1].startswith("error: ") and message in lines[-1] and "Traceback" not in lines
    assert not (tmp_path / "bad").exists()


@pytest.mark.expensive
def test_a_run_goes_on_without_the_weights_that_it_began_with(clips, trained, tmp_path):
    """And saves once an epoch, of three sequences, where save_every is null, as old configs say.
    A backbone with a rate of 0 stays as it was, with its batch statistics.
    """
    weights = tmp_path / "weights.pt"
    weights.write_bytes((trained / "checkpoint" / "best.pt").read_bytes())
    words = (*TINY, "--movi_f_root", clips / "movi_f", "--workspace", tmp_path / "run")
    words += ("--init", weights, "--backbone_lr", 0, "--save_every", "null", "--max_steps")
    script(*words, 4)
    saved = sorted(path.name for path in (tmp_path / "run" / "checkpoint").glob("0*[0-9].pt"))
    assert saved == ["00000003.pt", "00000004.pt"]
    before, _ = read_weights(weights)
    after = checkpoint(tmp_path / "run", 4)["model"]
    changed = {name.split(".")[0] for name in after if not torch.equal(after[name], before[name])}
    assert changed == {"transformer"}
    weights.unlink()
    assert "step 4" in script(*words, 5) and sorted(metrics(tmp_path / "run")) == [1, 2, 3, 4, 5]


@pytest.mark.expensive
def test_the_small_tracker_moves_to_a_pretrained_backbone(clips, tmp_path):
    """Of which the first two stages stay as they are, and the batch statistics of the third."""
    torch.manual_seed(0)
    resnet = resnet18()
    torch.save(resnet.state_dict(), tmp_path / "resnet18.pth")
    words = f"""lbm/train.py --config lbm/configs/base.yaml --config lbm/configs/base_resnet.yaml
        --init small --resnet18 {tmp_path}/resnet18.pth --trained_stages 1
        --data.root {clips}/movi_f --data.frames 4 --data.points 16 --data.replay 0
        --data.check false --model.input_size [64,96] --workspace {tmp_path}/run""".split()
    assert "init_allow" in script(*words, "--init_allow", "[]", code=2)
    script(*words, "--max_steps", 1)
    script(*words, "--max_steps", 2)
    first, last = (checkpoint(tmp_path / "run", step)["model"] for step in (1, 2))
    for name, value in resnet.layer2.state_dict().items():
        assert torch.equal(last[f"backbone.layer2.{name}"], value), name
    statistics = "backbone.layer3.1.bn2.running_mean"
    assert torch.equal(last[statistics], first[statistics])
    changed = {name for name, value in first.items() if not torch.equal(last[name], value)}
    parts = {".".join(name.split(".")[:2]) for name in changed}
    assert {"backbone.layer3", "backbone.fusion", "transformer.layers"} <= parts
    assert not parts & {"backbone.layer1", "backbone.layer2"}
    before, _ = read_weights(SMALL)
    name = "transformer.offset_head.net.0.weight"
    assert (first[name] - before[name]).abs().max() < 0.01


@pytest.mark.expensive
def test_an_official_training_file_goes_on(clips, tmp_path):
    """With its optimizer, whose moments fit another size of memory, and at its epoch."""
    shape = {"input_size": (64, 96), "embed_dim": 32, "num_layers": 2, "num_neighbors": 2}
    model = LBM(**shape, memory_size=5)
    recipe = Config({"lr": 1e-3, "backbone_lr": 1.0, "weight_decay": 0.0})
    optimizer = build_optimizer(model, recipe)
    for p in model.parameters():
        p.grad = torch.ones_like(p) if p.requires_grad else None
    optimizer.step()
    weights = {f"module.{name}": value for name, value in model.state_dict().items()}
    official = {"model": weights, "optimizer": optimizer.state_dict(), "epoch": 2}
    official["args"] = Namespace(**shape, memory_size=5, lr=1e-3, epoch_num=150, amp=True)
    torch.save(official, tmp_path / "official.pt")
    words = (*TINY, "--movi_f_root", clips / "movi_f", "--workspace", tmp_path / "run")
    flags = "--memory_size 3 --num_neighbors 2 --top_k_regions 9 --log_every 0".split()
    words += (*flags, "--checkpoint", tmp_path / "official.pt", "--max_steps")
    assert "resumed at step 6" in script(*words, 7)
    assert "resumed at step 7" in script(*words, 8)


def test_the_official_save_path_does_not_put_a_run_among_the_source():
    assert train.parse(["--model_save_path", str(ROOT / "lbm")]).workspace == "workspace/lbm"


@pytest.mark.expensive
def test_validation_scores_init_in_a_used_workspace(tmp_path, tmp_path_factory):
    def words(*options) -> list[str]:
        data, short = tiny_data(tmp_path_factory, "lbm"), {"workers": 0, "max_steps": 1}
        return SYSTEMS["lbm"].words(data, tmp_path / "run", short, *options)

    def score(*options) -> list[str]:
        output = script(*words(SYSTEMS["lbm"].validate, {"validation": "true"}, *options))
        return [line for line in output.splitlines() if "↑" in line or "↓" in line]

    other = {"init": tmp_path / "other"}
    script(*words({"workspace": tmp_path / "other", "seed": 7}))
    script(*words())
    of_other = score(other)
    assert of_other == score(other, {"workspace": tmp_path / "empty"}) != score()
    tuned = {"workspace": tmp_path / "tuned"}
    script(*words(other, tuned, {"lr": 0.01, "max_steps": 2}))
    assert score(other, tuned) == score(tuned) != of_other  # the run's own command scores it


def test_parse_finds_the_held_out_videos_unless_a_config_has_none(tmp_path, tmp_path_factory):
    folder = tiny_data(tmp_path_factory, "lbm")
    cfg = parse([f"data.root={folder}/movi_f"])
    assert cfg.val.root == f"{folder}/tapvid_davis.pkl"
    cfg.val.root = None
    config.save(cfg, tmp_path / "config.yaml")  # as a run without validation does
    assert parse(["--config", str(tmp_path / "config.yaml")]).val.root is None


@pytest.mark.parametrize(
    "words, stages",
    [
        ("", 0),
        ("--no-freeze_encoder", None),
        ("trained_stages=1 --no-freeze_encoder", 1),
        ("trained_stages=0 --no-freeze_encoder", 0),
        ("--encoder_lr 1e-4", 0),
        ("--freeze_encoder", 0),
    ],
)
def test_the_resnet_of_base_trains_only_on_request(words, stages):
    cfg = train.parse(f"--config lbm/configs/own.yaml --init base {words}".split())
    assert cfg.trained_stages == stages
