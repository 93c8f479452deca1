"""Scenes with depth edges whose images show where each pixel comes from, and the augmented samples
that dataset.py makes of them.

Red is 2 x, green is 2 y, and blue tells the frame. Pixel centres are at whole numbers.
"""

from functools import cache
from pathlib import Path

import cv2
import numpy as np
from PIL import Image
from scipy.spatial.transform import Rotation

from moge.readers import write_instance

WIDTH, HEIGHT = 120, 90
FRAMES = 6
SAMPLES = 16
NEAR, FAR, UNKNOWN, SKY, WRONG = range(5)  # what a label can be
Y, X = np.indices((HEIGHT, WIDTH))

# ------------------------------------------------------------------------------ images


def painted(number: int) -> np.ndarray:
    return np.dstack([2 * X, 2 * Y, np.full_like(X, 100 + 20 * number)]).astype(np.uint8)


def write_image(path: Path, pixels: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, "PNG")


def moved(places: np.ndarray, homography: np.ndarray) -> np.ndarray:
    """Places (..., 2) as (x, y), mapped."""
    mapped = places @ homography[:, :2].T + homography[:, 2]
    return mapped[..., :2] / mapped[..., 2:]


def fit_crop(pixels: np.ndarray, places: np.ndarray) -> np.ndarray:
    """The homography that scales and shifts each axis, from pixels (N, 2) to their places."""
    homography = np.eye(3)
    for axis in (0, 1):
        homography[axis, [axis, 2]] = np.polyfit(pixels[:, axis], places[:, axis], 1)
    return homography


class Origin:
    """Where an augmented image (H, W, 3) comes from: the frame's `number`, the `homography` from
    its `pixels` (H, W, 2) to their `places` in that frame, and the `misfit` of the worst of them.
    is_turned: the view may come from a turned camera, and not only from a crop.
    """

    def __init__(self, image: np.ndarray, is_turned: bool = False):
        image = np.asarray(image, np.float64)
        blue = image[..., 2]
        self.number = round((np.median(blue[blue > 90]) - 100) / 20)
        self.pixels = np.dstack(np.indices(blue.shape)[::-1]).astype(np.float64)
        shown = image[..., :2] / 2
        is_clean = abs(blue - 100 - 20 * self.number) < 1  # not mixed with padding
        is_clean &= ((shown > 3) & (shown < (WIDTH - 4, HEIGHT - 4))).all(-1)
        every = max(1, is_clean.sum() // 2000)
        pairs = self.pixels[is_clean][::every], shown[is_clean][::every]
        self.homography = cv2.findHomography(*pairs)[0] if is_turned else fit_crop(*pairs)
        self.places = moved(self.pixels, self.homography)
        self.misfit = abs(self.places - shown)[is_clean].max()
        self.is_mirrored = self.places[0, 0, 0] > self.places[0, -1, 0]
        self.step = abs(self.places[-1, -1] - self.places[0, 0]) / self.pixels[-1, -1]  # (x, y)


def is_nearby(found: np.ndarray, truth: np.ndarray, places: np.ndarray, reach: float) -> np.ndarray:
    """Whether a frame's map `truth` has the values `found` within reach of their places, in
    pixels. Beside the frame it is UNKNOWN.
    """
    padded = np.pad(truth.astype(int), 1, constant_values=UNKNOWN)
    is_found = np.zeros(found.shape, bool)
    shifts = np.linspace(-reach, reach, int(2 * reach) + 2)  # less than a pixel apart
    for down in shifts:
        rows = np.rint(places[..., 1] + down).astype(int).clip(-1, HEIGHT)
        for right in shifts:
            columns = np.rint(places[..., 0] + right).astype(int).clip(-1, WIDTH)
            is_found |= padded[rows + 1, columns + 1] == found
    return is_found


# ------------------------------------------------------------------------------ moge and pi3
# Tiles of a near plane in front of a far one, with holes in the depth

PLANES = {NEAR: np.array([0.1, -0.05, 0.5]), FAR: np.array([-0.04, 0.06, 0.25])}  # plane . p = 1


def surfaces(number: int, sky: int = SKY) -> np.ndarray:
    """What each pixel of a frame shows."""
    kinds = np.where(((X + 6 * number) // 18 + Y // 16) % 2, NEAR, FAR)
    kinds[(X % 30 < 6) & (Y % 22 < 4)] = UNKNOWN
    kinds[24:38, 42:56] = sky
    return kinds


def camera(number: int) -> np.ndarray:
    """Off centre, and with pixels that are not square."""
    return np.array([[110 + 5 * number, 0, 55.3], [0, 118 + 5 * number, 48.6], [0, 0, 1]])


def pose(number: int) -> np.ndarray:
    matrix = np.eye(4)
    matrix[:3, :3] = Rotation.from_rotvec([0.1, 0.1 * number, -0.2]).as_matrix()
    matrix[:3, 3] = 0.3 * number, 1, -2
    return matrix


def rays(pixels: np.ndarray, K: np.ndarray) -> np.ndarray:
    """The points (..., 3) at depth 1."""
    inverse = np.linalg.inv(K)
    return pixels @ inverse[:, :2].T + inverse[:, 2]


def depth_of(number: int) -> np.ndarray:
    kinds = surfaces(number)
    depth = np.where(kinds == SKY, np.inf, np.nan)
    for kind, plane in PLANES.items():
        depth[kinds == kind] = 1 / (rays(np.dstack([X, Y]), camera(number)) @ plane)[kinds == kind]
    return depth.astype(np.float32)


def write_moge(root: Path) -> None:
    for number in range(2):
        folder = root / str(number)
        folder.mkdir(parents=True)
        K = camera(number)
        K[:2, 2] += 0.5
        write_instance(folder, b"", depth_of(number), K / [[WIDTH], [HEIGHT], [1]])
        write_image(folder / "image.jpg", painted(number))  # a JPEG would blur the places
    (root / ".index.txt").write_text("0\n1\n")


def write_pi3(root: Path) -> None:
    for part in ("depth", "pose", "intrinsics"):
        (root / "scene" / part).mkdir(parents=True)
    for number in range(FRAMES):
        write_image(root / f"scene/color/{number}.png", painted(number))
        np.save(root / f"scene/depth/{number}.npy", np.nan_to_num(depth_of(number), posinf=0))
        np.savetxt(root / f"scene/pose/{number}.txt", pose(number))
        np.savetxt(root / f"scene/intrinsics/{number}.txt", camera(number))


# ------------------------------------------------------------------------------ stereo
# Frame 0 is the left view, and frame 1 the right one

DISPARITIES = {NEAR: 12, FAR: 4}


def stereo_surfaces(number: int) -> np.ndarray:
    kinds = np.full(X.shape, FAR)
    far_x = X + number * DISPARITIES[FAR]
    kinds[(far_x % 31 < 5) & (Y % 32 < 6)] = UNKNOWN
    near_x = X + number * DISPARITIES[NEAR]
    kinds[(near_x % 38 > 20) & (near_x < 114) & (Y % 32 > 12)] = NEAR
    return kinds


def write_stereo(root: Path) -> None:
    """The same pair twice: in `both` with the disparities of both views, in `left` of that one."""
    for number, side in enumerate(("left", "right")):
        kinds = stereo_surfaces(number)
        code = sum(1000 * value * (kinds == kind) for kind, value in DISPARITIES.items())
        digits = np.dstack([0 * code, code // 255, code % 255]).astype(np.uint8)
        for folder in ("both", "left"):
            write_image(root / folder / side / "rgb/0.png", painted(number))
            if folder in ("both", side):
                write_image(root / folder / side / "disparity/0.png", digits)


# ------------------------------------------------------------------------------ lbm

_rng = np.random.default_rng(0)
_starts = np.dstack(np.meshgrid(np.arange(4, WIDTH, 10), np.arange(4, HEIGHT, 10))).reshape(-1, 2)
# (T, P, 2), from the corner of the frame. The points stay apart, and each wavers on its own
TRACKS = _starts + np.arange(FRAMES)[:, None, None] * [1.5, -1]
TRACKS = (TRACKS + _rng.uniform(-2, 2, TRACKS.shape)).astype(np.float32)
IS_INSIDE = ((TRACKS >= 0) & (TRACKS < (WIDTH, HEIGHT))).all(-1)
VISIBLE = IS_INSIDE & (_rng.random(IS_INSIDE.shape) < 0.7)
KNOWN = VISIBLE | (_rng.random(IS_INSIDE.shape) < 0.5)


def write_lbm(root: Path) -> None:
    for number in range(FRAMES):
        write_image(root / f"clip/frames/{number:03d}.png", painted(number))
    labels = {"coords": TRACKS.swapaxes(0, 1), "visibility": ~VISIBLE.T, "known": KNOWN.T}
    np.save(root / "clip/clip.npy", labels)


# ------------------------------------------------------------------------------ mvdiff
# Two balls that hide each other. Their colours are their normals in the front camera's axes

SIDE, MARGIN = 32, 6  # a wide picture has so many columns more than a square one
AZIMUTHS = {"front": 0, "front_right": 45, "right": 90, "back": 180, "left": 270, "front_left": 315}
BALLS = (((-0.2, 0.15, -0.1), 0.5), ((0.3, -0.3, 0.25), 0.35))  # centre and radius


@cache
def axes_of(view: str) -> np.ndarray:
    """From a view's axes to those of the front one: x right, y up, z towards the camera."""
    return Rotation.from_euler("y", AZIMUTHS[view], degrees=True).as_matrix()


@cache
def balls(view: str) -> tuple[np.ndarray, np.ndarray]:
    """A wide picture's normals in the front camera's axes, and its mask."""
    rows, columns = np.indices((SIDE, SIDE + MARGIN)) + 0.5
    x = (2 * columns - MARGIN) / SIDE - 1
    y = 1 - 2 * rows / SIDE
    nearest = np.full(x.shape, -np.inf)
    normals = np.zeros((*x.shape, 3))
    for centre, radius in BALLS:
        right, up, forward = np.array(centre) @ axes_of(view)
        squares = radius**2 - (x - right) ** 2 - (y - up) ** 2
        z = np.sqrt(squares.clip(0))
        is_seen = (squares > 0) & (forward + z > nearest)
        nearest[is_seen] = forward + z[is_seen]
        normals[is_seen] = np.dstack([x - right, y - up, z])[is_seen] / radius
    return normals @ axes_of(view).T, np.isfinite(nearest)


def write_mvdiff(root: Path) -> None:
    """The same object twice: in `wide` with alpha, in `square` with masks."""
    encode = lambda values: np.rint(127.5 * (values + 1)).astype(np.uint8)
    for view in AZIMUTHS:
        normals, mask = balls(view)
        alpha = np.uint8(255) * mask
        ending = f"000_{view}.png"
        write_image(root / f"square/balls/mask_{ending}", alpha[:, :SIDE])
        for kind, values in (("rgb", normals), ("normals", normals @ axes_of(view))):
            write_image(root / f"wide/balls/{kind}_{ending}", np.dstack([encode(values), alpha]))
            write_image(root / f"square/balls/{kind}_{ending}", encode(values)[:, :SIDE])


# ------------------------------------------------------------------------------ a user's data sets
# Their extra label is the place of each pixel

PLACES = np.dstack([X, Y]).astype(np.float32)


def moge_items() -> list[dict]:
    return [{"image": painted(0), "depth": depth_of(0), "intrinsics": camera(0), "place": PLACES}]


def pi3_items() -> list[list[dict]]:
    return [[moge_items()[0] | {"pose": pose(number)} for number in range(2)]]


def stereo_items() -> list[dict]:
    item = {"left_image": painted(0), "right_image": painted(1)}
    item |= dict.fromkeys(["disparity", "right_disparity"], np.full(X.shape, 4, np.float32))
    return [item | {"place": PLACES, "right_place": PLACES}]
