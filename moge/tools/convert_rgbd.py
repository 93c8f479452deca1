"""Convert RGB-D frames to the MoGe format. Superseded by `data.py convert`.

python moge/tools/convert_rgbd.py SOURCE ... -o OUT
"""

import argparse
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert_rgbd", __file__)

from common import config, dist
from common.runtime.words import plural

from .data import add_convert_options, convert


def main() -> None:
    parser = config.parser(__doc__)
    parser.add_argument("sources", nargs="+", type=Path)
    parser.add_argument("-o", "--output", required=True, type=Path)
    parser.add_argument("--quality", help=argparse.SUPPRESS)
    add_convert_options(parser)
    args = vars(parser.parse_args())
    sources = args.pop("sources")
    out = args.pop("output")
    val = args.pop("val")
    if args.pop("quality"):
        print("--quality has no effect: non-JPEG images are saved as JPEG at quality 97")
    for source in sources:
        names, _ = convert(source, out, val=val if source is sources[-1] else 0, **args)
        print(f"{plural(len(names), 'instance')} in {out}")


if __name__ == "__main__":
    dist.run(main)
