"""Supports copying a trainer's folder, together with `common`, into a package of another project.

The trainers write `from common import X`, which shows a reader where X comes from. In a package
such as `third_party.lbm`, that has to mean `third_party.common`, because the host project may have
its own `common`. So these imports are rewritten at load time, as setup.py does for the wheel.
"""

import ast
import os
import sys
from importlib import machinery, util
from pathlib import Path
from types import CodeType

PARENT = __name__.removesuffix("common.vendored")  # "third_party."
SHARED = ("common", "synth")


class ImportBeside(ast.NodeTransformer):
    """Prefixes absolute imports of `common` and `synth` with their parent package, PARENT."""

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.ImportFrom:
        if node.level == 0 and node.module and node.module.split(".")[0] in SHARED:
            node.module = PARENT + node.module
        return node

    def visit_Import(self, node: ast.Import) -> list[ast.stmt]:
        statements: list[ast.stmt] = [node]
        for alias in node.names:
            top = alias.name.split(".")[0]
            if top not in SHARED:
                continue
            alias.name = PARENT + alias.name
            if alias.asname is None:  # `import common.config` binds the name `common`
                alias.asname = top
                binding = ast.ImportFrom(PARENT.rstrip("."), [ast.alias(top)], 0)
                statements.append(ast.copy_location(binding, node))
        return statements


class CopiedLoader(machinery.SourceFileLoader):
    """Rewrites imports at load time.

    It caches no rewritten bytecode, as the same file may also run as a script, unchanged.
    """

    def get_code(self, fullname: str) -> CodeType | None:
        text = self.get_data(self.path)
        if not any(name.encode() in text for name in SHARED):
            return super().get_code(fullname)
        tree = ImportBeside().visit(ast.parse(text, self.path))
        return compile(ast.fix_missing_locations(tree), self.path, "exec", dont_inherit=True)


def use_common_beside(package: str) -> None:
    """Makes the modules of `package` import the `common` that is next to it.

    Does nothing if the top-level name `common` already refers to this folder.
    """
    if "common" in sys.modules:  # it may have been imported with a different sys.path
        origin = getattr(sys.modules["common"], "__file__", None)
    else:
        origin = getattr(util.find_spec("common"), "origin", None)
    if origin and Path(origin).parent == Path(__file__).parent:
        return
    loaders = [
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (CopiedLoader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    ]
    for folder, *_ in os.walk(sys.modules[package].__path__[0]):
        sys.path_importer_cache[folder] = machinery.FileFinder(folder, *loaders)
