"""Generate stereo pairs of random textures with exact disparities, to pretrain a network on.

python -m synth.textures OUT --pairs 400

OUT gets left/rgb/NAME.png, right/rgb/NAME.png and left/disparity/NAME.png.
"""

from pathlib import Path

import cv2
import numpy as np

from common import config, dist
from common.bars import progress_bar
from common.errors import plural
from common.files.depth import encode_fsd
from common.files.images import write_image, write_png16
from common.files.outputs import Item, Outputs, add_overwrite, locked

# A data set in FSD's layout. Training would mix in any other pair that matches these patterns
_FILES = ("left/rgb/*", "right/rgb/*", "left/disparity/*", "right/disparity/*", "names.txt")
PAIRS = Item("pairs", patterns=[part + file for part in ("", "train/", "val/") for file in _FILES])


def textured_pair(
    rng: np.random.Generator, size: tuple[int, int] = (96, 128), largest: float = 24.0
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Left and right (H, W, 3) uint8 and the left disparities (H, W): a wavy ground, and up to two
    rectangles before it. Every left pixel has its match, and textures tell places apart: a network
    without trained weights starts on these within minutes, and on scenes hardly.
    """
    height, width = size
    margin = int(largest) + 1
    texture = np.zeros((height, width + margin, 3), np.float32)
    for grain, weight in ((1, 0.2), (2, 0.3), (8, 0.5)):
        texture += weight * noise(rng, texture.shape, grain, 0, 255)
    texture = texture.clip(0, 255)
    waves = noise(rng, size, 32, -1, 1) * rng.uniform(0, 0.15)
    disparity = (rng.uniform(0.1, 0.7) + waves) * largest
    for _ in range(rng.integers(0, 3)):
        y, x = rng.integers(height - 16), rng.integers(width - 24)
        h, w = rng.integers(12, 32), rng.integers(16, 40)
        disparity[y : y + h, x : x + w] = rng.uniform(0.25, 1) * largest
    disparity = disparity.clip(1, largest).astype(np.float32)
    rows, columns = np.mgrid[:height, :width].astype(np.float32)
    left = cv2.remap(texture, columns + margin - disparity, rows, cv2.INTER_LINEAR)
    right = texture[:, margin:]
    return np.rint(left).astype(np.uint8), np.rint(right).astype(np.uint8), disparity


def noise(rng: np.random.Generator, size: tuple, grain: int, low: float, high: float) -> np.ndarray:
    """Smooth random values (H, W, ...) float32, `grain` pixels from one to the next."""
    coarse = (size[0] // grain + 2, size[1] // grain + 2, *size[2:])
    values = rng.uniform(low, high, coarse).astype(np.float32)
    return cv2.resize(values, size[1::-1], interpolation=cv2.INTER_CUBIC)


def write_pair(out: Path, name: str, views: list[np.ndarray], truths: list[np.ndarray]) -> None:
    """Write left and right images, and the disparities of the left and perhaps of the right one."""
    for side, image in zip(("left", "right"), views, strict=True):
        write_image(out / side / "rgb" / f"{name}.png", image)
    for side, truth in zip(("left", "right"), truths, strict=False):
        write_png16(out / side / "disparity" / f"{name}.png", encode_fsd(truth))


def main() -> None:
    parser = config.parser(__doc__)
    parser.add_argument("out", type=Path, help="output folder")
    parser.add_argument("--pairs", type=config.number(int, 1), default=400)
    parser.add_argument("--seed", type=int, default=0)
    add_overwrite(parser)
    args = parser.parse_args()
    outputs = Outputs(args.out, "textures", (), args.overwrite, "folder")
    with locked(args.out), outputs.staging(PAIRS) as stage:
        for number in progress_bar(range(args.pairs), "textures", unit="pair"):
            left, right, disparity = textured_pair(np.random.default_rng([args.seed, number]))
            write_pair(stage, f"{number:04d}", [left, right], [disparity])
    print(f"{plural(args.pairs, 'pair')} in {args.out}")


if __name__ == "__main__":
    dist.run(main)
