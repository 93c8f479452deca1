"""What the manual shows can be imported and called as shown: see docs/compatibility.md.

Everything is read from the pages, and nothing is run but imports and --help. Only the tests that
run the commands and code blocks notice a wrong value, or a wrong key inside a config's section.
"""

import ast
import inspect
import re
import shlex
from functools import cache
from pkgutil import resolve_name

import pytest
from runs import ROOT, script
from systems import SYSTEMS

from common.config import read

pytestmark = pytest.mark.rule

PACKAGES = ("common", "synth", *SYSTEMS)
PAGES = ["README.md", "docs/*.md", "*/README.md", "*/docs/method.md"]
MANUAL = "\n".join(page.read_text("utf-8") for name in PAGES for page in sorted(ROOT.glob(name)))
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.M | re.S)
QUOTED = re.findall(r"`([^`\n]+)`", BLOCK.sub("", MANUAL))
# Names and scripts of other people's code
THEIRS = {"moge.model.v1", "prepare_co3dv2.py", "examples/simple_trainer.py"}
THEIRS |= {"from common.video import read"}  # a host's, in copying.md


def blocks(*languages: str) -> list[str]:
    return [text for language, text in BLOCK.findall(MANUAL) if language in languages]


def without_prefix(text: str) -> str:
    """The names of an installed or copied package, as those of the checkout."""
    return re.sub(r"(?:third_party[./])?trainers3d[./]", "", text)


# ------------------------------------------------------------------------------ Python


def dotted_names() -> list[str]:
    """Those in backticks, with their arguments if they are shown."""
    name = re.compile(rf"(?:{'|'.join(PACKAGES)})(?:\.\w+)+(?:\(.*\))?")
    files = (".py", ".pt", ".onnx", ".yaml")
    found = {text for text in QUOTED if name.fullmatch(text) and not text.endswith(files)}
    return sorted(found - THEIRS)


def snippets() -> list[str]:
    """The Python blocks, and the imports in diffs and prose, that import something of ours."""
    lines = [line[1:].strip() for text in blocks("diff") for line in text.splitlines()]
    imports = [text for text in (*lines, *QUOTED) if re.fullmatch(r"from \w\S* import .*", text)]
    found = map(without_prefix, blocks("python") + imports)
    found = [text for text in found if text not in THEIRS]
    return [text for text in found if re.search(rf"from ({'|'.join(PACKAGES)})\b", text)]


def calls_in(snippet: str) -> list[tuple[str, ast.Call]]:
    """Import what a snippet imports from us. Returns its calls of these, with their full names."""
    nodes = list(ast.walk(ast.parse(snippet)))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and str(node.module).split(".")[0] in PACKAGES:
            imported |= {it.asname or it.name: f"{node.module}.{it.name}" for it in node.names}
    for name in imported.values():
        resolve_name(name)
    calls = []
    for node in nodes:
        if isinstance(node, ast.Call):
            first, dot, rest = ast.unparse(node.func).partition(".")
            if first in imported and "(" not in rest:
                calls.append((imported[first] + dot + rest, node))
    return calls


@pytest.mark.parametrize("shown", dotted_names())
def test_a_name_exists_and_takes_its_arguments_in_order(shown):
    found = resolve_name(shown.partition("(")[0])
    call = ast.parse(shown, mode="eval").body
    if isinstance(call, ast.Call):
        signature = inspect.signature(found)
        arguments = ["self"] * ("self" in signature.parameters) + list(map(ast.unparse, call.args))
        signature.bind(*arguments, **{str(it.arg): None for it in call.keywords})
        for argument, parameter in zip(arguments, signature.parameters, strict=False):
            assert argument == parameter or not argument.isidentifier()


@pytest.mark.parametrize("snippet", snippets(), ids=lambda text: text.split("\n")[0])
def test_a_snippet_imports_and_its_calls_fit(snippet):
    for name, call in calls_in(snippet):
        keywords = {it.arg: None for it in call.keywords if it.arg}
        inspect.signature(resolve_name(name)).bind(*call.args, **keywords)


# ------------------------------------------------------------------------------ commands

COMMAND = re.compile(
    r"(?:(?:\S*python|torchrun .*?|sbatch .*?) )?"
    r"(?:-m (?P<module>[\w.]+)|(?P<file>[\w/]+\.py))(?P<arguments>(?: .*)?)"
)
# Scripts that pass the options that they do not know to a trainer
PASS_ON = {"bench/plan.py": SYSTEMS, "mvdiff/tools/data.py cache": ["mvdiff"]}


def commands() -> list[str]:
    """Those in shell blocks and in backticks, each as a script's path and its arguments."""
    lines = "".join(blocks("bash", "sh")).replace("\\\n", "").splitlines()
    found = set()
    for text in lines + [text for text in QUOTED if " " in text]:
        match = COMMAND.fullmatch(without_prefix(text).strip())
        if match and match["file"] and match["file"] not in THEIRS:
            found.add(match["file"].removeprefix("FOLDER/") + match["arguments"])
        elif match and str(match["module"]).split(".")[0] in PACKAGES:
            path = match["module"].replace(".", "/")
            ending = "/__main__.py" if (ROOT / path).is_dir() else ".py"
            found.add(path + ending + match["arguments"])
    return sorted(found)


@cache
def help_of(path: str, *subcommand: str) -> str:
    module = path.removesuffix(".py").removesuffix("/__main__").replace("/", ".")
    start = ["-m", module] if path.endswith("/__main__.py") else [path]
    return script(*start, *subcommand, "--help")


@cache
def options_of(path: str, *subcommand: str) -> set[str]:
    """The options that --help lists, without dashes; for a trainer also its config's sections."""
    listed = re.findall(r"^  (-\S+(?: \S+)*)", help_of(path, *subcommand), re.M)
    names = {"help", *re.findall(r"(?<!\S)--?([\w-]+)", " ".join(listed))}
    if path.endswith("/train.py"):
        configs = (ROOT / path).with_name("configs")
        names |= {*read(configs / "default.yaml"), *read(configs / "aliases.yaml")}
    for system in PASS_ON.get(" ".join([path, *subcommand]), ()):
        names |= options_of(f"{system}/train.py")
    return names


def unknown_words(path: str, words: list[str]) -> set[str]:
    """The subcommand or the options that a script lacks. Values are never passed to the script,
    which would open the paths and URLs among them.
    """
    if not words:
        return set()
    subcommand = []
    choices = re.search(r"\{([\w,]+)\}\s+\.\.\.$", help_of(path), re.M)
    if choices and re.fullmatch("[a-z]+", words[0]):  # not a placeholder
        if words[0] not in choices[1].split(","):
            return {words[0]}
        subcommand = words[:1]
    options = [re.match(r"--?([a-z][\w-]*)|(\w+)[\w.]*=\S*$", word) for word in words]
    return {it[1] or it[2] for it in options if it} - options_of(path, *subcommand)


@pytest.mark.parametrize("command", commands())
def test_a_script_exists_and_takes_its_options(command):
    """A script without its folder, as in `infer.py --colmap`, may be that of any system."""
    name, *words = shlex.split(command.replace("my_method/", "lbm/"), comments=True)  # its copy
    paths = [name, *(f"{system}/{name}" for system in SYSTEMS)]
    unknown = {path: unknown_words(path, words) for path in paths if (ROOT / path).exists()}
    assert unknown, f"there is no {name}"
    assert not all(unknown.values()), unknown


def test_each_kind_is_found_in_the_manual():
    """Otherwise a change of the pages' markup would leave nothing to check."""
    for system in SYSTEMS:
        assert any(name.startswith(f"{system}.weights.load_model(") for name in dotted_names())
        for name in ("train.py", "infer.py", "eval.py", "tools/data.py"):
            assert any(text.startswith(f"{system}/{name} ") for text in commands())
    called = {name for snippet in snippets() for name, _ in calls_in(snippet)}
    assert {"moge.loss.total_loss", "common.images.read_image"} <= called
    assert unknown_words("lbm/train.py", ["--lr", "1", "--no_such", "key=1"]) == {"no_such", "key"}
    assert unknown_words("lbm/tools/data.py", ["check", "--all", "--val"]) == {"val"}
