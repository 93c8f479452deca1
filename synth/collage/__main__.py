"""Generate training data with real textures and exact ground truth from your photos:

python -m synth.collage lbm OUT --photos FOLDER FOLDER --clips 500
python -m synth.collage stereo OUT --photos FOLDER FOLDER --pairs 1000
"""

from argparse import Namespace, RawDescriptionHelpFormatter
from pathlib import Path

import numpy as np

from common import config, dist
from common.bars import progress_bar
from common.files.outputs import Outputs, add_overwrite, locked
from synth.collage import lbm, stereo
from synth.collage.photos import read_photos


def parse() -> Namespace:
    parser = config.parser(__doc__)
    parser.prog = "python -m synth.collage"
    kinds = parser.add_subparsers(dest="kind", required=True)
    for kind, module in (("lbm", lbm), ("stereo", stereo)):
        form = RawDescriptionHelpFormatter
        command = kinds.add_parser(kind, description=module.__doc__, formatter_class=form)
        command.set_defaults(module=module)
        add = command.add_argument
        add("out", type=Path, help="output folder")
        add("--photos", type=Path, nargs="+", required=True, help="folders of images")
        module.arguments(command)
        height, width = module.SIZE
        add("--height", type=config.number(int, 32), default=height, help="image height")
        add("--width", type=config.number(int, 32), default=width, help="image width")
        add("--seed", type=int, default=0)
        add_overwrite(command)
    return parser.parse_args()


def main() -> None:
    args = parse()
    item = args.module.ITEM
    # The records of stored collages carry this name
    outputs = Outputs(args.out, "collage.py", args.photos, args.overwrite, "folder")
    outputs.check([item])
    folders = read_photos(args.photos)
    with locked(args.out), outputs.staging(item) as stage:
        for number in progress_bar(range(args.count), "collage", unit=args.module.UNIT):
            rng = np.random.default_rng([args.seed, number])
            photos = folders[rng.integers(len(folders))]  # every folder is equally likely
            args.module.write(stage, number, rng, photos, args)


if __name__ == "__main__":
    dist.run(main)
