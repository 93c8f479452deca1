"""Generate clips with exact tracks from photos: cut-outs move, rotate, scale and bend in front of a
background that shakes like hand-held footage.

python -m synth.collage lbm OUT --photos FOLDER FOLDER --clips 500

A clip of the default 10 frames of 256 x 192 pixels takes 1 s of CPU time.
"""

from argparse import ArgumentParser, Namespace
from pathlib import Path

import cv2
import numpy as np

from common import config
from common.files.images import write_image
from common.files.outputs import Item
from synth.collage.photos import detailed_place

SIZE = (192, 256)
UNIT = "clip"
ITEM = Item("clips", patterns=["[0-9]*/frames/*", "[0-9]*/*.np[yz]"])  # all that training reads
POINTS = 256  # tracks per clip
SOLVE = 12  # fixed-point iterations to find a point's pixel position


class Piece:
    """A moving surface textured with a photo.

    Surface coordinates are in photo pixels, measured from the centre of the piece.
    places: (T, 2, 3) affine maps from surface coordinates to each frame.
    bends: (T, 4) amplitudes of the sine waves that deform the surface.
    extent: half width and half height; infinite for the background.
    rim: amplitudes of the sine waves along the outline.
    """

    def __init__(
        self,
        rng: np.random.Generator,
        photos: list[np.ndarray],
        size: tuple[int, int],
        frames: int,
        pace: float,
    ):
        height, width = size
        self.photo, self.middle = detailed_place(rng, photos)
        middle = rng.uniform(0.1, 0.9, 2) * (width, height)
        drift = np.stack([wander(rng, frames, pace * width / 6) for _ in range(2)], 1)
        angle = rng.normal(0, 0.3) + wander(rng, frames, 0.3 * pace)
        zoom = 2 ** (rng.uniform(-0.8, 0.6) + wander(rng, frames, 0.2 * pace))
        slant = 1 + wander(rng, frames, 0.12 * pace)
        turn = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]])
        turn = turn.transpose(2, 0, 1) * zoom[:, None, None]
        turn[:, :, 1] *= slant[:, None]
        self.places = np.concatenate([turn, (middle + drift)[..., None]], 2)
        self.bends = np.stack([wander(rng, frames, 2 * pace) for _ in range(4)], 1)
        self.waves = rng.uniform(0.5, 1.5, 4) * 2 * np.pi / width  # keeps the bend's slope << 1
        self.light = 1 + wander(rng, frames, 0.05)
        self.extent = rng.uniform(0.1, 0.35, 2) * width / zoom[0]
        self.rim = rng.normal(0, 0.08, 5) * (rng.random() < 0.7)
        self.is_box = rng.random() < 0.3

    def coordinates(self, frame: int, points: np.ndarray) -> np.ndarray:
        """Maps pixel positions (..., 2) in `frame` to surface coordinates."""
        place = self.places[frame]
        straight = (points - place[:, 2]) @ np.linalg.inv(place[:, :2]).T
        return straight + self.bend(frame, points)

    def pixels(self, frame: int, coordinates: np.ndarray) -> np.ndarray:
        """Maps surface coordinates to pixel positions in `frame`. Inverts `Piece.coordinates`."""
        place = self.places[frame]
        points = coordinates @ place[:, :2].T + place[:, 2]
        for _ in range(SOLVE):
            straight = coordinates - self.bend(frame, points)
            points = straight @ place[:, :2].T + place[:, 2]
        return points

    def bend(self, frame: int, points: np.ndarray) -> np.ndarray:
        wave = np.sin(self.waves * points[..., [0, 1, 0, 1]]) * self.bends[frame]
        return wave[..., :2] + wave[..., 2:]

    def cover(self, coordinates: np.ndarray) -> np.ndarray:
        """Returns how far `coordinates` lie inside the outline (photo pixels; negative outside)."""
        x, y = np.moveaxis(coordinates / self.extent, -1, 0)
        if self.is_box:
            radius = np.maximum(abs(x), abs(y))
        else:
            angle = np.arctan2(y, x)
            radius = np.hypot(x, y)
            for count, size in enumerate(self.rim, 1):
                radius = radius + size * np.sin(count * angle + 9 * size)
        return (1 - radius) * self.extent.min()


def wander(rng: np.random.Generator, frames: int, step: float) -> np.ndarray:
    """Returns a random walk (frames,) that starts at 0.

    Each step is a drift, drawn once, plus noise. Both have the standard deviation `step` / 2.
    """
    steps = rng.normal(0, step / 2) + rng.normal(0, step / 2, frames)
    return np.cumsum(steps) - steps[0]


def render(pieces: list[Piece], frame: int, size: tuple[int, int]) -> np.ndarray:
    """A frame (H, W, 3) float32; later pieces hide earlier ones."""
    height, width = size
    grid = np.stack(np.meshgrid(np.arange(width), np.arange(height)), -1) + 0.5
    image = np.zeros((height, width, 3), np.float32)
    for piece in pieces:
        coordinates = piece.coordinates(frame, grid)
        u, v = np.moveaxis((coordinates + piece.middle).astype(np.float32), -1, 0)
        colour = cv2.remap(piece.photo, u, v, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)
        zoom = np.linalg.norm(piece.places[frame][:, 0])
        share = (piece.cover(coordinates) * zoom + 0.5).clip(0, 1)[..., None].astype(np.float32)
        image += share * (colour * np.float32(piece.light[frame]) - image)
    return image


def follow(
    rng: np.random.Generator, pieces: list[Piece], frames: int, size: tuple[int, int]
) -> tuple[np.ndarray, np.ndarray]:
    """Samples P = POINTS points on `pieces`, each visible in at least one frame, and tracks them.

    Returns the tracks (P, T, 2) in pixels and the occlusion mask (P, T).
    """
    bounds = size[::-1]
    starts = np.where(rng.random(POINTS) < 0.7, 0, rng.integers(frames, size=POINTS))
    chosen = rng.uniform(0, 1, (POINTS, 2)) * bounds
    owner = np.zeros(POINTS, int)  # the last piece that covers a point
    anchors = np.zeros((POINTS, 2))  # the point's surface coordinates on that piece
    for number, piece in enumerate(pieces):
        for frame in range(frames):
            mine = np.flatnonzero(starts == frame)
            coordinates = piece.coordinates(frame, chosen[mine])
            inside = piece.cover(coordinates) > 0
            owner[mine[inside]] = number
            anchors[mine[inside]] = coordinates[inside]
    tracks = np.zeros((POINTS, frames, 2))
    hidden = np.zeros((POINTS, frames), bool)
    is_wrong = np.zeros(POINTS, bool)
    for number, piece in enumerate(pieces):
        mine = owner == number
        for frame in range(frames):
            points = piece.pixels(frame, anchors[mine])
            tracks[mine, frame] = points
            out = ((points < 0) | (points >= bounds)).any(-1)
            for above in pieces[number + 1 :]:
                out |= above.cover(above.coordinates(frame, points)) > 0
            hidden[mine, frame] = out
            miss = (piece.coordinates(frame, points) - anchors[mine]) @ piece.places[frame, :, :2].T
            is_wrong[mine] |= ~out & (np.linalg.norm(miss, axis=1) > 0.1)
    # `Piece.pixels` does not converge on strong bends: other tracks are repeated instead
    rows = np.arange(POINTS)
    rows[is_wrong] = np.resize(rows[~is_wrong], is_wrong.sum())
    return tracks[rows].astype(np.float32), hidden[rows]


def clip(
    rng: np.random.Generator, photos: list[np.ndarray], frames: int, size: tuple[int, int]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns frames (T, H, W, 3) uint8, tracks (P, T, 2) in pixels, and occlusion (P, T)."""
    pace = 2 ** rng.uniform(-4, -0.5)
    pieces = [Piece(rng, photos, size, frames, pace) for _ in range(rng.integers(2, 8))]
    pieces[0].extent = np.full(2, np.inf)
    grain, softness = rng.uniform(0, 4), rng.uniform(0.01, 0.8)
    video = []
    for frame in range(frames):
        image = cv2.GaussianBlur(render(pieces, frame, size), (0, 0), softness)
        image += rng.normal(0, grain, image.shape)
        video.append(np.rint(image.clip(0, 255)).astype(np.uint8))
    return np.stack(video), *follow(rng, pieces, frames, size)


def arguments(parser: ArgumentParser) -> None:
    positive = config.number(int, 1)
    parser.add_argument("--clips", dest="count", type=positive, default=500)
    parser.add_argument("--frames", type=config.number(int, 2), default=10)


def write(
    out: Path, number: int, rng: np.random.Generator, photos: list[np.ndarray], args: Namespace
) -> None:
    """Writes one clip in Kubric's layout, whose `visibility` is true where a point is hidden."""
    video, tracks, hidden = clip(rng, photos, args.frames, (args.height, args.width))
    name = f"{number:04d}"
    for time, frame in enumerate(video):
        write_image(out / name / "frames" / f"{time:03d}.png", frame)
    truth = {"coords": tracks, "visibility": hidden, "known": np.ones_like(hidden)}
    np.save(out / name / f"{name}.npy", np.array(truth, object))
