"""For a folder that was copied, with `common` beside it, into a package of another project.

The folders say `from common import X`, which tells a reader where X comes from. In a package such
as `third_party.lbm` that must mean `third_party.common`: the project may have a `common` of its
own. So these imports are rewritten while the folder's modules load, as setup.py does for the wheel.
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
    """Puts PARENT before every absolute import of a shared folder."""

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
    """Keeps no bytecode: the same file may also run as a script, with its imports unchanged."""

    def get_code(self, fullname: str) -> CodeType | None:
        text = self.get_data(self.path)
        if not any(name.encode() in text for name in SHARED):
            return super().get_code(fullname)
        tree = ImportBeside().visit(ast.parse(text, self.path))
        return compile(ast.fix_missing_locations(tree), self.path, "exec", dont_inherit=True)


def use_common_beside(package: str) -> None:
    """Load the modules of a package so, unless `common` already means this very folder."""
    if "common" in sys.modules:  # imported before sys.path became what it is now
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
