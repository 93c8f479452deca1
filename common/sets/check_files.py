"""The two output files of `tools/data.py check`: the --out image and the --exclude list."""

from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ..files.outputs import Item, Outputs, check_file


@contextmanager
def writing(args: Namespace) -> Iterator[None]:
    """Context manager for writing the --out image and the --exclude list.

    Raises on entry if either would overwrite a file that this command did not write. Afterwards,
    marks both as its outputs, so that a rerun may replace them. Exception: an image outside the
    data set is not marked, and may replace any file except a checkpoint.
    """
    image = Path(args.out)
    files = []
    if Path(args.root).resolve() in image.resolve().parents:
        outputs = Outputs(image.parent, "check", [args.root], args.overwrite, "name for --out")
        default = [image.name] if image.name == "check.png" else []
        files.append((outputs, Item(image.name, [image.name], unrecorded=lambda: default)))
    else:
        check_file(image, [])
    if args.exclude:
        files.append(list_output(args.exclude, "check", args.root, args.overwrite))
    for outputs, item in files:
        outputs.check([item])
    with ExitStack() as stack:
        for outputs, item in files:
            stack.enter_context(outputs.writing(item, keep=True))
        yield


def list_output(path: Path, command: str, root: str, overwrite: bool) -> tuple[Outputs, Item]:
    """Returns the `Outputs` and `Item` that guard `path`, a list of scenes to exclude.

    Users edit such lists. Without `overwrite`, an existing list is therefore replaced only if it is
    empty, or unchanged since the command wrote it.
    """

    def unrecorded() -> list[str]:
        return [path.name] if path.read_bytes().strip() in (b"", b"[]") else []

    outputs = Outputs(path.parent, command, [root], overwrite, "name for --exclude")
    return outputs, Item(path.name, [path.name], unrecorded=unrecorded)
