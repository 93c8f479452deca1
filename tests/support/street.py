"""An analytic street, for tests that replace a network by an exact one.

It has what rooms lack: sky, depth from 2 to 2,000 m, thin poles, a sign on a pole, a lamp
surrounded by sky, and a lorry that moves. Axes are OpenCV's, in metres: x right, y down, z along
the street. The first camera stands at the origin, 1.5 m above the road. Poses are camera-to-world.

    view = street.view(320, 180)                  # view.depth, .points, .normal, .ids, .image
    views = [street.view(320, 180, pose, lorry=7 + 0.9 * pose[2, 3]) for pose in street.drive(5)]
    left, right, disparity = street.pair(320, 180, baseline=0.3)
    around = street.panorama(512)                 # around.distance
"""

from dataclasses import dataclass
from functools import cached_property

import cv2
import numpy as np

FOCAL = 0.7  # in image widths
FAR = 2000.0  # the radius of the ring of hills
NAMES = ("sky", "road", "hills", "house", "pole", "sign", "lamp", "crate", "lorry")
SKY, ROAD, HILLS, HOUSE, POLE, SIGN, LAMP, CRATE, LORRY = range(len(NAMES))
# Directions of a panorama (x ahead, y left, z up) to those of the street
UPRIGHT = np.float32([[0, -1, 0], [0, 0, -1], [1, 0, 0]])

GRAIN = np.random.default_rng(0).standard_normal((512, 512)).astype(np.float32)
OCTAVES = (0.08, 0.25, 0.7, 2.1, 6.3, 19.0, 57.0)  # grains in a metre
TINTS = np.float32(
    [
        (0.85, 1.0, 1.2),
        (1.0, 1.0, 1.0),
        (0.8, 1.1, 0.8),
        (1.2, 1.0, 0.85),
        (0.5, 0.5, 0.5),
        (1.3, 0.8, 0.8),
        (1.2, 1.2, 0.6),
        (1.1, 0.9, 0.7),
        (0.8, 0.95, 1.3),
    ]
)
# Rectangles across the street: the object, z, (left, right), (top, bottom)
BOARDS = (
    (CRATE, 2.0, (-1.4, -0.75), (0.2, 1.5)),
    (SIGN, 12.0, (2.0, 4.2), (-4.2, -2.7)),
    (POLE, 12.0, (2.95, 3.25), (-2.7, 1.5)),
    (LAMP, 20.0, (-3.0, 0.0), (-7.0, -5.0)),
    *((POLE, z, (x, x + 0.3), (-5.0, 1.5)) for z, x in ((9, -4), (25, 4), (50, -4), (75, 4))),
)


@dataclass
class View:
    """What the rays (H, W, 3) of a camera hit. All is in the camera's frame.

    depth (H, W): in lengths of the rays, so z for a pinhole and the distance for a panorama;
    infinite in the sky. normal (H, W, 3): towards the camera, 0 in the sky. ids (H, W): the object.
    """

    rays: np.ndarray
    depth: np.ndarray
    normal: np.ndarray
    ids: np.ndarray
    pose: np.ndarray
    lorry: float | None

    @property
    def sky(self) -> np.ndarray:
        return self.ids == SKY

    @property
    def moving(self) -> np.ndarray:
        return self.ids == LORRY

    @property
    def points(self) -> np.ndarray:
        """(H, W, 3), infinite in the sky."""
        points = self.rays * np.where(self.sky, 1, self.depth)[..., None]
        return np.where(self.sky[..., None], np.float32(np.inf), points)

    @property
    def distance(self) -> np.ndarray:
        return self.depth * np.linalg.norm(self.rays, axis=-1)

    @cached_property
    def image(self) -> np.ndarray:
        """RGB (H, W, 3) uint8. The texture sticks to the surfaces, the lorry's too, and does not
        repeat; grain finer than a pixel fades out. The sky is plain.
        """
        rotation, origin = np.float32(self.pose[:3, :3]), np.float32(self.pose[:3, 3])
        depth = np.where(self.sky, 1, self.depth)
        x, y, z = np.moveaxis((self.rays * depth[..., None]) @ rotation.T + origin, -1, 0)
        hills, house, road = (self.ids == it for it in (HILLS, HOUSE, ROAD))
        u = np.where(hills, np.arctan2(x, z) * np.hypot(x, z), np.where(house, z + 5 * x, x))
        v = np.where(road, z, y)
        u, v = (it + np.float32(step) * self.ids for it, step in ((u, 37.3), (v, 11.7)))
        pixel = np.linalg.norm(np.gradient(self.rays, axis=0), axis=-1) * depth
        slant = np.abs((self.normal * self.rays).sum(-1)) / np.linalg.norm(self.rays, axis=-1)
        pixel = pixel / np.sqrt(slant.clip(1e-3))
        total, power = 0, 1e-6
        for octave in OCTAVES:
            weight = (2 - 3 * octave * pixel).clip(0, 1)
            where = (np.float32(it * octave % len(GRAIN)) for it in (u, v))
            grain = cv2.remap(GRAIN, *where, cv2.INTER_CUBIC, borderMode=cv2.BORDER_WRAP)
            total, power = total + weight * grain, power + weight**2
        grey = np.where(self.sky, 200, 115 + 48 * total / np.sqrt(np.maximum(power, 1)))
        image = cv2.GaussianBlur(np.float32(grey[..., None] * TINTS[self.ids]), (0, 0), 0.5)
        return image.clip(0, 255).astype(np.uint8)


def cast(rays: np.ndarray, pose=None, lorry: float | None = None, far=FAR, boards=None) -> View:
    """Follow rays (H, W, 3) of a camera. lorry: the z of its back, if there is one."""
    pose = np.eye(4) if pose is None else np.asarray(pose)
    rays, rotation = np.float32(rays), np.float32(pose[:3, :3])
    world = np.ascontiguousarray(np.moveaxis(rays @ rotation.T, -1, 0))
    dx, dy, dz = np.where(np.abs(world) < 1e-9, np.float32(1e-9), world)
    ox, oy, oz = pose[:3, 3].tolist()
    depth, ids = np.full(dx.shape, np.inf, np.float32), np.zeros(dx.shape, np.uint8)

    def hit(number: int, t: np.ndarray, inside) -> None:
        nearer = inside & (t > 0) & (t < depth)
        depth[nearer], ids[nearer] = t[nearer], number

    a, b = dx**2 + dz**2, ox * dx + oz * dz
    ring = (np.sqrt(b**2 + a * (far**2 - ox**2 - oz**2)) - b) / a
    ring_x, ring_z = ox + ring * dx, oz + ring * dz
    skyline = far * (0.1 + 0.04 * np.sin(9 * np.arctan2(ring_x, ring_z)))
    hit(HILLS, ring, oy + ring * dy > -skyline)
    hit(ROAD, (1.5 - oy) / dy, True)
    t = (np.copysign(np.float32(9), dx) - ox) / dx
    along = oz + t * dz
    hit(HOUSE, t, ((along - 6) % 40 < 18) & (np.abs(along) < 110) & (oy + t * dy > -5))
    back = [] if lorry is None else [(LORRY, float(lorry), (-0.5, 2.1), (-2.2, 1.5))]
    for number, z, (left, right), (top, bottom) in [*(boards or BOARDS), *back]:
        t = (z - oz) / dz
        x, y = ox + t * dx, oy + t * dy
        hit(number, t, (x > left) & (x < right) & (y > top) & (y < bottom))

    hills = ids == HILLS
    nx = np.where(hills, -ring_x / far, (ids == HOUSE) * -np.sign(dx))
    nz = np.where(hills, -ring_z / far, (ids >= POLE) * -np.sign(dz))
    normal = np.stack([nx, -np.float32(ids == ROAD), nz], -1) @ rotation
    return View(rays, depth, np.float32(normal), ids, pose, lorry)


def pinhole(width: int, height: int, focal: float = FOCAL, aspect: float | None = None):
    """Rays (height, width, 3) with z = 1 through the pixels' centres. aspect: width / height of the
    photo, if this is a resized copy whose pixels are not square.
    """
    x = ((np.arange(width) + 0.5) / width - 0.5) / focal
    y = ((np.arange(height) + 0.5) / height - 0.5) / focal / (aspect or width / height)
    return np.stack(np.broadcast_arrays(x, y[:, None], 1.0), -1).astype(np.float32)


def intrinsics(width: int, height: int, focal: float = FOCAL) -> np.ndarray:
    """K (3, 3) in pixels, whose centres lie at whole numbers."""
    f = focal * width
    return np.array([[f, 0, (width - 1) / 2], [0, f, (height - 1) / 2], [0, 0, 1]])


def view(width, height, pose=None, focal=FOCAL, aspect=None, lorry=None, far=FAR) -> View:
    """A pinhole camera's view."""
    return cast(pinhole(width, height, focal, aspect), pose, lorry, far)


def drive(count: int, step: float = 1.5) -> np.ndarray:
    """Poses (count, 4, 4) along a gentle curve, `step` metres apart along the street."""
    z = step * np.arange(count)
    turn = 0.1 * np.sin(z / 10)
    poses = np.tile(np.eye(4), (count, 1, 1))
    poses[:, 0, 0] = poses[:, 2, 2] = np.cos(turn)
    poses[:, 0, 2], poses[:, 2, 0] = np.sin(turn), -np.sin(turn)
    poses[:, 0, 3], poses[:, 2, 3] = 1.5 * np.sin(z / 15), z
    return poses


def pair(width: int, height: int, baseline: float = 0.3, focal: float = FOCAL, **scene):
    """A rectified pair: (left view, right view, the left one's disparity in pixels, 0 in the sky).
    scene: further arguments of `view`.
    """
    moved = np.eye(4)
    moved[0, 3] = baseline
    left, right = (view(width, height, pose, focal, **scene) for pose in (None, moved))
    return left, right, focal * width * baseline / left.depth


def panorama(width: int, **scene) -> View:
    """An equirectangular view (width / 2, width) from the origin, with z up as in moge."""
    theta = (1 - (np.arange(width) + 0.5) / width) * 2 * np.pi
    phi = (np.arange(width // 2)[:, None] + 0.5) / (width // 2) * np.pi
    rays = np.sin(phi) * np.cos(theta), np.sin(phi) * np.sin(theta), np.cos(phi)
    return cast(np.stack(np.broadcast_arrays(*rays), -1), turned(np.eye(3)), **scene)


def turned(rotation: np.ndarray) -> np.ndarray:
    """The pose of a panorama's view, of the rotation (3, 3) from the panorama's frame to it."""
    pose = np.eye(4)
    pose[:3, :3] = UPRIGHT @ rotation.T
    return pose


def smooth(shape: tuple[int, int], seed=0) -> np.ndarray:
    """Noise (H, W) of about unit size that varies slowly, like a network's errors."""
    coarse = np.random.default_rng(seed).standard_normal((3, 4)).astype(np.float32)
    return cv2.resize(coarse, shape[::-1], interpolation=cv2.INTER_CUBIC)


def garbage(values: np.ndarray, unsure: np.ndarray, typical: float, seed=0) -> np.ndarray:
    """values (H, W), such as depth or disparity, as a network gives them: where it is unsure they
    are finite, positive and wrong, off `typical` by a factor of about two, and rough.
    """
    rough = np.random.default_rng(seed).standard_normal(unsure.shape, np.float32)
    wrong = typical * np.exp(0.6 * smooth(unsure.shape, seed) + 0.1 * rough)
    return np.where(unsure, wrong, values).astype(np.float32)


def predicted(view: View, typical: float, seed=0, flaw: str = "") -> np.ndarray:
    """A network's depth (H, W), with `garbage` on the sky and the lorry. The rest is exact, unless
    the flaw is "blur" (of the log depth, by one pixel) or "no poles".
    """
    if flaw == "no poles":
        view = cast(view.rays, view.pose, view.lorry, boards=[it for it in BOARDS if it[0] != POLE])
    depth = garbage(view.depth, view.sky | view.moving, typical, seed)
    return np.exp(cv2.GaussianBlur(np.log(depth), (0, 0), 1)) if flaw == "blur" else depth


def inner(mask: np.ndarray, margin: int = 1) -> np.ndarray:
    """The pixels of a mask (H, W) that are more than `margin` pixels from its outline."""
    return cv2.erode(np.uint8(mask), np.ones((2 * margin + 1,) * 2, np.uint8)) > 0


def floating(found: np.ndarray, true: np.ndarray, tolerance: float = 0.05, reach: int = 1):
    """(H, W) bool: where a finite depth or disparity is not within this share of any true one up to
    `reach` pixels away. An edge may move by that much, but nothing may hang between its sides.
    """
    height, width = true.shape
    padded, near = np.pad(true, reach, "edge"), ~np.isfinite(found)
    found = np.where(near, 0, found)
    for i, j in np.ndindex(2 * reach + 1, 2 * reach + 1):
        other = padded[i : i + height, j : j + width]
        near |= np.isfinite(other) & (np.abs(found - other) <= tolerance * np.abs(other))
    return ~near
