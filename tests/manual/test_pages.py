"""The manual's text: its links, its figures that repeat other files, and commands that must fit
together.
"""

import ast
import json
import math
import re
import shlex
from collections import defaultdict
from importlib import import_module
from itertools import pairwise
from pathlib import Path

import pytest
from runs import ROOT, manual_commands, readme_commands, section
from systems import SYSTEMS

import common
from common import config
from common.tools.results import read_protocols

pytestmark = pytest.mark.rule

MANUAL = [ROOT / "README.md", *ROOT.glob("*/README.md"), *ROOT.glob("docs/*.md")]
PAGES = [*MANUAL, ROOT / "CHANGELOG.md", *ROOT.glob("*/docs/method.md")]
MAKEFILE = (ROOT / "Makefile").read_text()


def anchors(page: Path) -> set[str]:
    """The fragments under which GitHub shows the headings of a page."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.M | re.S)
    titles = re.findall(r"^#+ (.*)", text, re.M)
    return {re.sub(r"[^\w\- ]", "", title).lower().replace(" ", "-") for title in titles}


def test_links_lead_somewhere():
    for page in PAGES:
        for link, fragment in re.findall(r"\]\(([^)#]*)#?([^)]*)\)", page.read_text()):
            if not link.startswith("http"):
                target = page.parent / link if link else page
                assert target.exists(), f"{page.name}: {link}"
                assert not fragment or fragment in anchors(target), f"{page.name}: {fragment}"


def test_the_readme_lists_every_page():
    table = (ROOT / "README.md").read_text().split("\n## Documentation\n")[1]
    listed = re.findall(r"^\| \[\S+\]\(docs/(\S+)\)", table, re.M)
    assert sorted(listed) == sorted(page.name for page in ROOT.glob("docs/*.md"))


def test_pages_that_the_code_names_exist():
    for folder in ("common", "synth", "bench", "demo", *SYSTEMS):
        for path in (ROOT / folder).rglob("*"):
            if path.suffix in (".py", ".yaml", ".ipynb"):
                for page in re.findall(r"docs/[\w-]+\.md", path.read_text()):
                    assert (ROOT / page).exists(), f"{path}: {page}"


def test_make_has_the_targets_and_installs_the_versions_that_the_manual_names():
    """With other versions, `make` would replace the PyTorch that the reader has installed."""
    text = "".join(page.read_text() for page in MANUAL)
    for target in re.findall(r"(?:`|^)make (\w[\w-]*)", text, re.M):
        assert re.search(rf"^{target}:", MAKEFILE, re.M), target
    for path in re.findall(r"\$\(PY\) (\S+\.py)", MAKEFILE):
        assert (ROOT / path).exists(), path
    constraints = re.search(r"^CONSTRAINTS \?= (.*)", MAKEFILE, re.M)[1]
    assert readme_commands(ROOT / "README.md")[1].endswith(f"-r requirements.txt -c {constraints}")
    pinned = re.search(r"^TORCH = (.*)", MAKEFILE, re.M)[1]
    assert set(re.findall(r"pip install ([^`&]*) --index-url", text)) == {pinned}


def test_versions_have_numbers_and_the_manual_names_no_commits_of_ours():
    # The first section may be that of the next version
    newest = re.findall(r"^## (\d+\.\d+)$", (ROOT / "CHANGELOG.md").read_text(), re.M)[:2]
    assert common.__version__.removesuffix(".dev0") in newest
    assert f'\nversion = "{common.__version__}"\n' in (ROOT / "pyproject.toml").read_text()
    commits = re.findall(r"\b[0-9a-f]{7}\b", (ROOT / "tests/released/README.md").read_text())
    stored = (ROOT / "tests" / "released").glob("[0-9a-f]" * 7)
    assert set(commits) >= {path.name for path in stored}
    for page in MANUAL:
        assert not re.findall("|".join(commits), page.read_text()), page


def test_messages_in_the_troubleshooting_page_are_ours():
    texts = []
    for folder in ("common", *SYSTEMS):
        for path in (ROOT / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.JoinedStr):
                    parts = [getattr(part, "value", "") for part in node.values]
                    texts.append("".join(part if isinstance(part, str) else "|" for part in parts))
                elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                    texts.append(node.value)
    sources = "\n".join(texts)
    page = section("troubleshooting", "Messages")
    quoted = re.findall(r"`([^`]+)`", " ".join(re.findall(r"^\| (`.+?) \|", page, re.M)))
    assert quoted
    for message in quoted:
        for words in message.split("..."):
            assert words.strip() in sources, message


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_benchmarks_tables_have_the_published_numbers(system):
    text = section("benchmarks", system)
    rows = dict(re.findall(r"^\| `(\S+)` \|.*\| (.*) \|$", text, re.M))
    protocols = read_protocols(ROOT / system / "configs" / "benchmarks.yaml")
    assert rows.keys() == {name for name in protocols if "published" in protocols[name]}
    for name, cell in rows.items():
        entries = protocols[name].published.values()
        published = {value for entry in entries for value in entry.scores.values()}
        numbers = re.findall(r"\d+\.\d+", re.sub(r"\(.*?\)", "", cell))
        assert numbers and set(map(float, numbers)) <= published, name
        is_marked = "second hand" in cell or "second hand" in text.partition("\n|")[0]
        assert is_marked == any("second hand" in entry.source for entry in entries)
    assert all(f"`{name}`" in text for name in protocols)


# ------------------------------------------------------------------------------ commands


WITH_OWN_TESTS = ("benchmarks", "changing", "copying", "fine-tuning", "planning", "training")


def test_every_command_and_snippet_is_on_a_page_that_tests_run():
    tested = {command for system in SYSTEMS for command in manual_commands(system)}
    for page in set(MANUAL) - {ROOT / "README.md"}:
        if page.stem not in WITH_OWN_TESTS:
            assert set(readme_commands(page)) <= tested, page
        tested_blocks = {"README": 1, "changing": 2, "copying": 1, "python": 5}.get(page.stem, 0)
        assert page.read_text().count("```python") <= tested_blocks, page


WRITTEN = re.compile(
    r"(?:-m [\w.]*synth \w+|data\.py (?:convert \S+|pack \S+|textures|cache)"
    r"|workspace|--labels|--out| -o)[ =]([\w/.]+)"
)


def written_and_read(command: str) -> tuple[set[Path], set[Path]]:
    """The paths that a command writes, and all others that it or its tiny.yaml names."""
    written = WRITTEN.findall(command)
    named = re.findall(r"[\w.]+/[\w/.]+", command)
    if tiny := re.search(r"(\w+)/configs/tiny\.yaml", command):
        named.append(f"data/tiny/{tiny[1]}")
        written = written or [f"workspace/{tiny[1]}_tiny"]
    return set(map(Path, written)), set(map(Path, named)) - set(map(Path, written))


def test_a_page_makes_its_data_and_runs_before_it_uses_them():
    """What no command of the manual writes is a download, or the reader's own."""
    steps = {page: list(map(written_and_read, readme_commands(page))) for page in PAGES}
    made_anywhere = {path for page in PAGES for written, _ in steps[page] for path in written}
    made_anywhere.remove(Path("out"))  # the parent of most results
    too_early = []
    for page in PAGES:
        missing = set(made_anywhere)
        for written, read in steps[page]:
            early = [path for path in read if missing & {path, *path.parents}]
            too_early += [f"{page.relative_to(ROOT)}: {path}" for path in early]
            missing -= written
    assert too_early == []


TRAINING = re.compile(r"^(?:python|torchrun|sbatch) (?:.* )?(\w+)/train\.py (.*)", re.M)


def trainings(pages: list[Path] = MANUAL) -> list[tuple[str, list[str]]]:
    """(system, arguments) of the manual's training commands, with `key=value` as `--key value`."""
    found = []
    for page in pages:
        for system, arguments in TRAINING.findall(page.read_text().replace("\\\n", "")):
            arguments = re.sub(r"(?<!\S)(?:--)?([\w.]+)=", r"--\1 ", arguments)
            if system in SYSTEMS:  # not the reader's own method
                found.append((system, shlex.split(arguments, comments=True)))
    return found


def aliases(system: str) -> dict:
    return config.flatten(config.read(ROOT / system / "configs/aliases.yaml")) | {
        "config_path": "config"
    }


def workspace_of(system: str, words: list[str]) -> str:
    options = config.read(ROOT / system / "configs" / "default.yaml")
    other_names = aliases(system)
    for word, value in pairwise(words):
        name = word.removeprefix("--")
        name = other_names.get(name, name)
        if name == "config" and (ROOT / value).exists():
            options.update(config.read(ROOT / value))
        elif name in ("workspace", "name"):
            options[name] = value
    return options["workspace"] or f"outputs/{options['name']}"


def test_different_trainings_have_different_workspaces():
    """In one workspace, the later command would be refused, or would continue the earlier run."""
    commands = defaultdict(set)
    guide = ROOT / "docs/training.md"  # it continues its runs on purpose, as its own test shows
    for system, words in trainings([guide]):
        commands[workspace_of(system, words)].add("the guide's")
    for system, words in trainings([page for page in MANUAL if page != guide]):
        # One process with accumulation=2 is the same training as two processes.
        command = " ".join([system, *words]).removesuffix(" --accumulation 2")
        commands[workspace_of(system, words)].add(command)
    assert commands
    assert {workspace: found for workspace, found in commands.items() if len(found) > 1} == {}


def last_number(pattern: str, text: str) -> int:
    return int(re.findall(rf"{pattern}[ =](\d+)", text)[-1])


def test_the_examples_for_clusters_have_the_published_batch():
    """The learning rate does not follow the batch size."""
    published = {"lbm": 16, "stereo": 128}
    job = (ROOT / "job.sh").read_text()
    defaults = " ".join(re.findall(r"^#SBATCH (.*)", job, re.M))
    text = job + (ROOT / "docs" / "training.md").read_text().replace("\\\n", "")
    examples = re.findall(r"^[# ]*((?:sbatch|torchrun --nnodes) .* (\w+)/train\.py.*)", text, re.M)
    assert {system for _, system in examples} == set(published)
    for command, system in examples:
        options = f"{defaults} {command}"
        gpus = last_number("nodes", options) * last_number("per.node", options)
        total = gpus * config.read(ROOT / system / "configs" / "default.yaml").batch_size
        if "total_batch_size" in command:
            assert last_number("total_batch_size", command) % total == 0, command
            total = last_number("total_batch_size", command)
        assert total == published[system], command


def test_the_cores_follow_from_the_measured_steps_and_the_job_books_them():
    parts = json.loads((ROOT / "bench/measured.json").read_text())["parts"]
    text = section("planning", "Book enough CPU cores")
    rows = re.findall(r"^\| ([\w-]+)( with .*?)? \| (\d+) \| (\d+) \|", text, re.M)
    assert {recipe.split("-")[0] for recipe, *_ in rows} == set(SYSTEMS)
    for recipe, with_graphs, milliseconds, cores in rows:
        step = parts[f"step {recipe}"]
        seconds = step["graphs" if with_graphs else "ours"]["s"]
        assert int(cores) == math.ceil(step["samples"] * int(milliseconds) / 1000 / seconds), recipe

    per_gpu = max(int(cores) for *_, cores in rows) + 1  # and the training process
    for job in ((ROOT / "job.sh").read_text(), section("training", "Train under SLURM")):
        assert last_number("cpus-per-task", job) == per_gpu * last_number("gpus-per-node", job)


def test_the_manual_uses_no_aliases():
    used = []
    for system, words in trainings():
        names = {word[2:] for word in words if word.startswith("--")}
        names -= {"lr", "encoder_lr"}  # our own short forms in moge and stereo
        used += [f"{system} --{name}" for name in names & aliases(system).keys()]
    assert used == []


def test_the_example_of_a_mixture_is_a_config_of_stereo(tmp_path):
    text = section("training", "Mix several data sets").split("```yaml\n")[1].split("```")[0]
    (tmp_path / "mix.yaml").write_text(text)
    words = ["--config", f"{ROOT}/stereo/configs/own.yaml", "--config", f"{tmp_path}/mix.yaml"]
    sets = import_module("stereo.train").parse([*words, "--init", "small"]).data.datasets
    assert [(it["path"], it["weight"]) for it in sets] == [("data/a/train", 3), ("data/b/train", 1)]
