"""Generate synthetic scenes with exact ground truth, in each trainer's data format:

python -m synth {lbm,stereo,moge,pi3,mvdiff,rooms} OUT [options]
"""

import argparse
import importlib
from pathlib import Path

from common import system
from common.memory import free_ram

WRITERS = ("lbm", "stereo", "moge", "pi3", "mvdiff", "rooms")
_BYTES = 100  # per pixel, less than any renderer needs


def image_size(text: str) -> tuple[int, int]:
    """'128x160' -> (128, 160): height x width."""
    sides = text.lower().split("x")
    if len(sides) != 2 or not all(side.isdecimal() for side in sides):
        fault = f"{text!r} is not a size; write HEIGHTxWIDTH, as in 128x160"
        raise argparse.ArgumentTypeError(fault)
    height, width = map(int, sides)
    if min(height, width) < 8:
        raise argparse.ArgumentTypeError(f"{text!r} is too small: at least 8 pixels per side")
    return height, width


def _check_memory(args: argparse.Namespace) -> None:
    """SystemExit if even one scene cannot fit into memory."""
    needs = {"--size": _BYTES}
    if getattr(args, "layout", args.kind) == "lbm":  # a clip is held whole
        needs["--size or --frames"] = 3 * (args.frames or 0) * (args.scenes != 0)
        needs["--size or --val_frames"] = 3 * (args.val_frames or 0) * (args.val_scenes != 0)
    options = max(needs, key=lambda name: needs[name])
    needed, free = needs[options] * args.size[0] * args.size[1], free_ram()
    if needed > free:
        sizes = f"at least {needed / 1e9:.3g} GB of memory, and {free / 1e9:.3g} GB are free"
        raise SystemExit(f"{args.kind}: a scene needs {sizes}: lower {options}")


def main(argv=None) -> None:
    system.print_any_letter()
    parser = argparse.ArgumentParser(prog="python -m synth", description=__doc__)
    kinds = parser.add_subparsers(dest="kind", required=True, metavar="{" + ",".join(WRITERS) + "}")
    for kind in WRITERS:
        module = importlib.import_module(f".{kind}", __spec__.parent)
        sub = kinds.add_parser(
            kind,
            description=module.__doc__,
            help=module.__doc__.splitlines()[0],
            formatter_class=argparse.RawDescriptionHelpFormatter,
            conflict_handler="resolve",  # rooms has the options of several others
        )
        sub.add_argument("out", type=Path, help="output folder")
        sub.add_argument("--seed", type=int, default=0, help="random seed")
        size, words = module.SIZE, "image size (default {}x{})".format(*module.SIZE)
        sub.add_argument("--size", type=image_size, default=size, metavar="HxW", help=words)
        sub.add_argument("--workers", type=int, default=1, help="number of worker processes")
        module.arguments(sub)
        sub.set_defaults(write=module.write)
    args = parser.parse_args(argv)
    _check_memory(args)
    try:
        args.write(args.out, args)
    except MemoryError:
        remedy = "lower --size, --workers or the number of frames or points"
        raise SystemExit(f"{args.kind}: out of memory: {remedy}") from None


if __name__ == "__main__":
    main()
