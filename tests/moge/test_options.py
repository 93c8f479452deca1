"""options.py: what config files and typed options mean together, and which are refused."""

import json
from types import SimpleNamespace

import pytest
import torch
import yaml
from moge_runs import TINY, V2
from moge_runs import images as images
from moge_runs import init as init
from runs import ROOT, metrics, script

from common import config, optim, schedule
from common.command_line import refuse_idle
from common.log import Logger
from common.lora import add_lora
from moge import train, weights
from moge.loss import check_table
from moge.options import complete, parse
from moge.training import preserve
from moge.training.loss_table import CONFIGS, default_losses, idle_terms_of_version_1, losses_for
from moge.weights import build

OWN = ["--config", str(CONFIGS / "own.yaml")]
OUTPUT_OF = {
    "mask_l2_loss": "mask",
    "mask_bce_loss": "mask",
    "normal_map_loss": "normal",
    "metric_scale_loss": "metric_scale",
}


@pytest.fixture
def file(tmp_path):
    def write(tree: dict) -> list[str]:
        (tmp_path / "mine.yaml").write_text(yaml.dump(config.plain(tree)))
        return ["--config", str(tmp_path / "mine.yaml")]

    return write


def completed(*words):
    cfg = parse(list(map(str, words)))
    complete(cfg)
    return cfg


# ------------------------------------------------------------------------------ the network


def test_a_key_of_the_model_in_a_file_changes_only_itself(file):
    tiny = ["--config", str(CONFIGS / "tiny.yaml")]
    expected = config.read(CONFIGS / "tiny.yaml").model | {"num_res_blocks": 0}
    assert parse([*tiny, *file({"model": {"num_res_blocks": 0}})]).model == expected


def test_a_key_of_the_model_changes_the_network_of_the_initial_weights(file, init):
    change = {"model": {"encoder": {"encoder_options": {"trained_blocks": 1}}}}
    expected = config.Config(V2)
    expected.encoder.encoder_options.trained_blocks = 1
    assert completed("--init", init, *file(change)).model == expected


def test_a_misspelt_key_of_the_model_is_refused_but_not_a_stored_one(file, tmp_path):
    with pytest.raises(ValueError, match=r"model\.num_res_block\b"):
        completed(*file({"model": {"num_res_block": 0}}))
    torch.save({"config": V2 | {"parts": 3}, "model": {"a": torch.ones(1)}}, tmp_path / "fork.pt")
    with pytest.warns(UserWarning, match="parts"):
        assert completed("--init", str(tmp_path / "fork.pt")).model.neck == V2["neck"]


def test_a_network_of_the_other_version_inherits_no_argument(file):
    section = {key: value for key, value in V2.items() if key != "num_tokens_range"}
    assert parse(file({"model": section})).model == section


@pytest.mark.parametrize("name", ["v1.json", "v2.json"])
def test_an_official_config_replaces_its_sections(name):
    cfg, tree = completed("--config", str(CONFIGS / name)), config.read(CONFIGS / name)
    for section in ("model", "loss", "optimizer", "lr_scheduler"):
        assert cfg[section] == tree[section]


def test_published_configs_describe_the_published_networks():
    """Numbers of parameters of the two ViT-L models, and sound losses and schedules."""
    counts = {"v1": 314_174_020, "v2": 330_901_544}
    for name, count in counts.items():
        cfg = config.read(ROOT / "moge" / "configs" / f"{name}.json")
        with torch.device("meta"):
            model = build(cfg.model, cfg.model_version)
        assert sum(parameter.numel() for parameter in model.parameters()) == count, name
        check_table(cfg.loss, {entry.label_type for entry in cfg.data.datasets})
        schedule.check_schedule(cfg.lr_scheduler, len(cfg.optimizer.params))


def test_the_recipe_of_public_sets_is_the_published_mix():
    files = [ROOT / "moge/configs" / name for name in ("v2.json", "public.yaml")]
    words = [word for file in files for word in ("--config", str(file))]
    cfg = parse(words)
    published = {entry.name: entry for entry in config.read(files[0]).data.datasets}
    assert len(cfg.data.datasets) == 10
    for entry in cfg.data.datasets:
        assert entry.label_type in cfg.loss
        mixed = published.get(entry.name)
        if mixed:
            assert (entry.weight, entry.label_type) == (mixed.weight, mixed.label_type)
            for key in ("fov_range_relative", "image_augmentation"):
                assert entry.get(key, cfg.data[key]) == mixed[key], entry.name


# ------------------------------------------------------------------------------ losses


def test_sparse_depth_has_full_weight_in_a_fine_tuning(init):
    table = completed(*OWN, "--init", init).loss
    published = default_losses(weights.build(V2))
    published.lidar["global"].params.sparsity_aware = True
    assert table == published


def test_a_copy_of_the_defaults_fine_tunes_version_2_with_its_losses(file, init):
    cfg = completed(*file(config.read(CONFIGS / "default.yaml")), "--init", init)
    assert cfg.model == V2 and cfg.loss == default_losses(weights.build(V2))


@pytest.mark.parametrize(
    "key, value",
    [
        ("synthetic.normal.weight", 0.5),
        ("lidar.global.params.sparsity_aware", True),
        ("sfm.global.params.align_resolution", 32),  # MoGe-1's default
        ("sfm.patch_4.params.num_patches", 4),
        ("sfm.normal_map.weight", 0),
        ("synthetic.normal.function", "normal_loss"),  # likewise
    ],
)
def test_a_key_of_a_loss_changes_only_itself(key, value, file):
    """Typed, or in a file."""
    table = lambda *words: losses_for(weights.build(V2), parse([*OWN, *words]))
    section = expected = table()
    *path, last = key.split(".")
    for name in path:
        section = section[name]
    section[last] = value
    assert table(f"loss.{key}={value}") == table(*file({f"loss.{key}": value})) == expected


@pytest.mark.parametrize("word", ["sfm.patch_16={}", "sfm.normal={}", "sfm.mask_l2.weight=0"])
def test_a_term_of_version_2_is_turned_off_only_by_its_weight(word, init):
    cfg = completed("--init", init, f"loss.{word}")
    with pytest.raises(ValueError, match=f"--loss.{word.partition('=')[0]} "):
        refuse_idle(cfg, idle_terms_of_version_1(cfg, weights.build(V2)))


def test_the_losses_follow_the_heads_and_keep_what_was_typed():
    def table(section, *words):
        with torch.device("meta"):
            return losses_for(build(section), train.parse(list(words)))

    without = {key: value for key, value in V2.items() if key != "normal_head"}
    assert "normal_map" not in table(without).sfm and "metric_scale" in table(without).sfm
    typed = table(V2, "loss.sfm.normal_map.weight=0", "loss.sfm.global.weight=2")
    assert typed.sfm.normal_map == {"function": "normal_map_loss", "weight": 0}
    assert typed.sfm["global"].weight == 2 and typed.good_real["global"].weight == 1
    of_file = table(V2, "--config", f"{ROOT}/moge/configs/base.yaml")
    assert {label: list(row) for label, row in of_file.items()} == {"synthetic": ["global", "mask"]}


def of_base(words: str = "", *more: str):
    return train.parse([*f"--config moge/configs/own.yaml --init base {words}".split(), *more])


def like_base(**changes):
    section = config.read("moge/configs/base.yaml").model
    section.encoder.intermediate_layers = [0, 1]
    section.encoder.encoder_options = {"embed_dim": 48, "depth": 2, "num_heads": 2}
    section.encoder.backbone = "dinov2_vits14_reg"
    with torch.device("meta"):
        return build(section | {key: section[like] for key, like in changes.items()})


@pytest.mark.expensive
def test_a_program_may_replace_a_loss_term_by_a_plain_dict():
    cfg, model = parse([]), like_base()
    before = losses_for(model, parse([]))
    cfg.loss.synthetic["global"] = cfg.loss.synthetic["global"] | {"weight": 3}
    after = losses_for(model, cfg)
    assert after.synthetic["global"].weight == 3 and after.sfm == before.sfm


def test_base_has_the_loss_of_normals_for_a_head_and_dense_depth():
    with_loss = lambda table: {label for label, row in table.items() if "normal_map" in row}
    assert not with_loss(losses_for(like_base(), of_base()))
    table = losses_for(like_base(normal_head="points_head"), of_base())
    assert with_loss(table) == {"sfm", "synthetic", "good_real"} and "rough_real" in table
    typed = of_base("loss.sfm.normal_map.weight=1")
    assert with_loss(losses_for(like_base(), typed)) == {"sfm"}


@pytest.mark.parametrize(
    "words, expected",
    [
        ("", []),
        ("loss.sfm.normal_map.weight=0", ["no loss for label type sfm trains normal"]),
        ("data.datasets.0.label_type=lidar", ["no loss for label type lidar trains normal"]),
    ],
)
def test_a_protected_output_without_a_loss_is_reported(words, expected):
    lines = []
    teacher = SimpleNamespace(cfg=of_base(words), protected=["normal"])
    preserve._describe(teacher, SimpleNamespace(text=lines.append))
    faults = [line.rpartition(":")[0] for line in lines[1:]]
    assert faults == expected


# ------------------------------------------------------------------------------ learning rates


ONE_CYCLE = {"type": "OneCycleLR", "params": {"max_lr": 1e-3, "total_steps": 100}}
WAITING = {"type": "LambdaLR", "params": {"lr_lambda": ["1", "max(0, epoch - 1000)"]}}


@pytest.mark.parametrize(
    "words, named",
    [
        (["--encoder_lr", "1e-3", "--freeze_encoder"], "--encoder_lr"),
        (["--encoder_lr", "1e-3", "--lr_scheduler", json.dumps(WAITING)], "--encoder_lr"),
        (["--lr", "1e-5", "--lr_scheduler", json.dumps(ONE_CYCLE)], "optimizer.params.0.lr"),
        (["--lr", "6e-4", "--lr_scheduler", json.dumps(ONE_CYCLE)], "optimizer.params.0.lr"),
        (["--lr", "1e-5", "--encoder_lr", "1e-3", "--lora", "2"], "optimizer.params.0.lr"),
    ],
)
def test_a_rate_that_would_be_ignored_is_refused(words, named, images, tmp_path):
    output = script(*TINY, "--data", images, "--workspace", tmp_path / "run", *words, code=2)
    assert named in output.splitlines()[-1] and not (tmp_path / "run").exists()


def rates_of(*words) -> set[float]:
    cfg = completed(*OWN, *words)
    optimizer = train.build_optimizer(train.build_model(cfg, {}, Logger("unused")), cfg)
    return {group["lr"] for group in optimizer.param_groups}


def test_lora_has_its_own_rate_and_follows_a_typed_one(init):
    assert rates_of("--init", "small", "--lora", "2") == {1e-3}
    assert rates_of("--init", init, "--lora", "2") == {2e-4}
    assert rates_of("--init", init) == {1e-5, 1e-6}
    for option in ("--lr", "--encoder_lr"):
        assert rates_of("--init", "small", "--lora", "2", option, "3e-3") == {3e-3}


@pytest.mark.expensive
def test_a_resume_that_omits_the_rate_is_refused(images, tmp_path):
    words = [*TINY, "--data", images, "--workspace", tmp_path, "--workers", 0]
    script(*words, "--lr", "1e-5", "--max_steps", 1)
    assert "optimizer.params.0.lr" in script(*words, "--max_steps", 2, code=2).splitlines()[-1]
    assert max(metrics(tmp_path)) == 1


@pytest.mark.parametrize(
    "words, encoder, others",
    [
        ("", {1e-6}, {2e-4}),
        ("--encoder_lr 1e-5 --lr 1e-3", {1e-5}, {1e-3}),
        ("--lora 2", {1e-3}, set()),
        ("--lora 2 --lr 3e-4", {3e-4}, set()),
        ("--lora 2 --encoder_lr 1e-5", {1e-5}, set()),
    ],
)
def test_the_rates_of_base(words, encoder, others):
    cfg, model = of_base(words), like_base()
    if cfg.lora:
        add_lora(model, cfg.lora, ["*"])
    groups = optim.parameter_groups(model, cfg.optimizer.params)
    rates = {id(value): group["lr"] for group in groups for value in group["params"]}
    assert {rates.pop(id(it)) for it in model.backbone.parameters() if it.requires_grad} == encoder
    assert set(rates.values()) == others


@pytest.mark.parametrize(
    "patterns, expected",
    [
        (["*head.output*", "*backbone.* head.projects.*"], [1e-4, 0.5]),
        (["head.*", "*.attn.* *.mlp.*"], [1e-4, 0.5]),
        (["*backbone.*", "head.*"], [0.5, 1e-5]),
        (["*head*", "neck.* encoder.output_projections.*", "*backbone*"], [1e-4, 1e-5, 0.5]),
        (["*"], [1e-4, 0.5]),
    ],
)
def test_the_group_of_encoder_lr(patterns, expected):
    pairs = zip(patterns, (1e-4, 1e-5, 1e-6), strict=False)
    groups = [{"params": {"include": it.split()}, "lr": lr} for it, lr in pairs]
    cfg = of_base("", f"optimizer.params={json.dumps(groups)}", "encoder_lr=0.5")
    assert [group.lr for group in cfg.optimizer.params] == expected


# --------------------------------------------------------------------- today's official repository


def regrouped(name: str) -> config.Config:
    """One of our configs in today's official layout."""
    tree = config.read(CONFIGS / name)
    for label, row in tree.loss.items():
        groups = tree.loss[label] = {"points": {}}
        for key, term in row.items():
            groups.setdefault(OUTPUT_OF.get(term.function, "points"), {})[key] = term
    kind = tree.optimizer.pop("type")
    for i, group in enumerate(tree.optimizer.params):
        group.update(name=f"group {i}", type=kind)
    return tree


@pytest.fixture
def parse_tree(tmp_path):
    def parse_tree(tree: dict, words: str = "") -> config.Config:
        (tmp_path / "today.json").write_text(json.dumps(tree))
        return parse(["--config", str(tmp_path / "today.json"), *words.split()])

    return parse_tree


@pytest.mark.parametrize("name", ["v1.json", "v2.json", "tiny.yaml"])
def test_both_layouts_give_the_same_config(name, parse_tree):
    assert parse_tree(regrouped(name)) == parse_tree(config.read(CONFIGS / name))


@pytest.mark.parametrize("group", ["", "points."])
def test_the_command_line_changes_a_term_in_either_layout(group, parse_tree):
    words = f"loss.synthetic.{group}patch_4.params.level=5 loss.synthetic.mask.weight=3"
    expected = config.read(CONFIGS / "v2.json").loss
    expected.synthetic.patch_4.params.level = 5
    expected.synthetic.mask.weight = 3
    for tree in (regrouped("v2.json"), config.read(CONFIGS / "v2.json")):
        assert parse_tree(tree, words).loss == expected


def test_terms_of_the_same_name_both_count(parse_tree):
    edge, normal = ({"function": name, "weight": 1} for name in ("edge_loss", "normal_map_loss"))
    row = {"points": {"normal": edge}, "normal": {"normal": normal}}
    assert parse_tree({"loss": {"A": row}}).loss["A"] == {"normal": edge, "normal_normal": normal}


def test_the_groups_need_one_type(parse_tree):
    tree = regrouped("v2.json")
    tree.optimizer.params[1].type = "SGD"
    with pytest.raises(ValueError, match=r"types AdamW, SGD: .* --optimizer\.type"):
        parse_tree(tree)
    assert parse_tree(tree, "--optimizer.type Adam").optimizer.type == "Adam"
    del tree.optimizer.params[1]["type"]
    with pytest.raises(ValueError, match="has no type"):
        parse_tree(tree)


@pytest.mark.parametrize(
    "precision, amp, tf32",
    [("fp32", "off", False), ("tf32", "off", True), ("mixed_bf16", "bf16", True)],
)
def test_the_new_options(precision, amp, tf32, capsys):
    words = f"--name a --log_type tensorboard --initial_checkpoint a.pt --precision {precision}"
    cfg = parse(words.split())
    assert (cfg.init, cfg.checkpoint, cfg.amp, cfg.allow_tf32) == ("a.pt", "latest", amp, tf32)
    assert "ignored options: name, log_type" in capsys.readouterr().out


@pytest.mark.parametrize("tree", [{"model_version": "v3"}, {"model": V2 | {"refiner": {"a": 1}}}])
def test_a_config_of_moge3_is_named(tree, parse_tree):
    with pytest.raises(ValueError, match=r"today\.json describes MoGe-3"):
        parse_tree(tree)


def test_official_options_without_a_meaning_here(capsys):
    words = "--vis_gt True --debug False --tb_log_root tb --wandb_project MoGe --gc_every 1000"
    words += " --find_unused_parameters True --num_process_workers 8"
    assert parse(words.split()) == parse([])
    assert "ignored options: vis_gt, debug, tb_log_root, " in capsys.readouterr().out


@pytest.mark.parametrize(
    "words, save_every, keep_every",
    [
        ("--checkpoint_every 5000 --rolling_checkpoint_every 500", 500, 5000),
        ("--checkpoint_every=3333", 3333, 3333),
        ("--checkpoint_every 20000", 10000, 20000),
        ("--checkpoint_every 1000 --rolling_checkpoint_every 400", 200, 1000),
        ("--checkpoint_every 1000 --rolling_checkpoint_every 0", 1000, 1000),
        ("--keep_every 5000", 10000, 5000),
    ],
)
def test_the_checkpoints_that_the_official_options_keep_are_saved(words, save_every, keep_every):
    cfg = parse(words.split())
    assert (cfg.save_every, cfg.keep_every) == (save_every, keep_every)
