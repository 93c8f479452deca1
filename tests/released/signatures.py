"""The Python interface of a checkout, which test_released_names.py holds later versions to.

cd CHECKOUT; python .../signatures.py modules    prints its module paths
cd CHECKOUT; python .../signatures.py names      prints {"module:name": its arguments, or null}

The names are those that its documents mention, those that other folders take from common/, and all
public ones of the modules in PROMISED. A class comes with its public methods.
"""

import ast
import inspect
import json
import re
import sys
from importlib import import_module
from pathlib import Path

FOLDERS = ("common", "lbm", "stereo", "moge", "pi3", "mvdiff", "synth")
PROMISED = {"model", "loss", "metrics", "dataset", "augment", "readers", "weights", "nets"}
SPECIAL = ("__call__", "__len__", "__getitem__", "__iter__")
NEED_OTHER_PACKAGES = ("lbm.nets.msda_mmcv", "synth.rooms.blender")


def sources() -> dict[str, Path]:
    """{module path: file}."""
    found = {}
    for folder in FOLDERS:
        for path in sorted(Path(folder).rglob("*.py")):
            parts = [part for part in path.with_suffix("").parts if part != "compat"]
            module = ".".join(parts).removesuffix(".__init__")
            if path.stem != "__main__" and module not in NEED_OTHER_PACKAGES:
                found[module] = path
    return found


def defined(path: Path) -> list[str]:
    """The public functions, classes and constants that a file defines."""
    names = []
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.append(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                parts = target.elts if isinstance(target, ast.Tuple) else [target]
                names += [part.id for part in parts if isinstance(part, ast.Name)]
    return [name for name in names if not name.startswith("_")]


def taken_from_common(path: Path) -> set[tuple[str, str]]:
    """(module, name) of `from common.log import due`, and of `config.parse` after its import."""
    tree = ast.parse(path.read_text())
    found = set()
    modules = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and re.match(r"common\b", node.module or ""):
            for alias in node.names:
                place = Path(*node.module.split("."), alias.name)
                if place.is_dir() or place.with_suffix(".py").exists():
                    modules[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                elif alias.name != "*":  # of a forwarding file
                    found.add((node.module, alias.name))
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in modules:
            module = modules[node.value.id]
            if hasattr(import_module(module), node.attr):  # not a variable of the same name
                found.add((module, node.attr))
    return found


def documented(files: dict[str, Path]) -> set[tuple[str, str]]:
    """(module, name) of what the manual and the recipes import, call or write as code."""
    pages = [Path("README.md"), *Path().glob("*/*.md")]
    text = "\n".join(page.read_text() for page in pages)
    code = "\n".join(re.findall(r"```(?:python|diff)\n.*?```|`[^`\n]+`", text, re.DOTALL))
    words = set(re.findall(r"\w+(?=\()|\w+_\w+|[A-Z]\w+", code))
    words |= set(re.findall(r"`(\w+)`", code))
    recipes = "\n".join(path.read_text() for path in Path().glob("*/configs/*"))
    found = set()
    for module, path in files.items():
        names = re.findall(rf"(?<![\w.]){re.escape(module)}\.(\w+)\(", code)
        for imported in re.findall(rf"from {re.escape(module)} import ([\w, ]+)", code + recipes):
            names += imported.replace(",", " ").split()
        found |= {(module, name) for name in names if hasattr(import_module(module), name)}
        if path.stem != "plain" and not module.startswith("synth"):
            found |= {(module, name) for name in defined(path) if name in words}
    return found


def is_ours(thing) -> bool:
    return getattr(thing, "__module__", "").split(".")[0] in FOLDERS


def methods(cls: type) -> list[str]:
    """Its public methods and properties, but for those that it inherits from other packages."""
    names = []
    for base in filter(is_ours, cls.__mro__):
        for name, value in vars(base).items():
            public = name in SPECIAL or not name.startswith("_")
            if public and (inspect.isroutine(value) or isinstance(value, property)):
                names.append(name)
    return names


def resolve(name: str):
    """What a name such as moge.model:MoGe.infer stands for."""
    module, _, rest = name.partition(":")
    found = import_module(module)
    for part in rest.split("."):
        found = getattr(found, part)
    return found


def arguments(thing) -> list[str]:
    """As in a `def`: ["image", "fov_x=None", "*", "half=False", "**options"]. A default that is
    no literal is written `...`.
    """
    found = []
    for parameter in inspect.signature(thing).parameters.values():
        if parameter.kind == parameter.KEYWORD_ONLY and not any(it[0] == "*" for it in found):
            found.append("*")
        stars = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
        text = stars + parameter.name
        if parameter.default is not parameter.empty:
            try:
                text += f"={ast.literal_eval(repr(parameter.default))!r}"
            except (SyntaxError, ValueError):
                text += "=..."
        found.append(text)
    return found


def interface() -> dict[str, list[str] | None]:
    files = sources()
    promised = documented(files)
    for module, path in files.items():
        if not module.startswith("common"):
            promised |= taken_from_common(path)
        if PROMISED & set(module.split(".")):
            promised |= {(module, name) for name in defined(path)}
    names = {f"{module}:{name}" for module, name in promised}
    for name in list(names):
        if inspect.isclass(resolve(name)):
            names |= {f"{name}.{method}" for method in methods(resolve(name))}
    found = {}
    for name in sorted(names):
        thing = resolve(name)
        called = thing.__init__ if inspect.isclass(thing) else thing
        found[name] = arguments(thing) if callable(called) and is_ours(called) else None
    return found


if __name__ == "__main__":
    sys.path.insert(0, "")
    if sys.argv[1] == "modules":
        print("\n".join(sources()))
    else:
        lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in interface().items()]
        print("{\n" + ",\n".join(lines) + "\n}")
