"""Camera sequences of static scenes in TartanAir's layout: 640x480 with fx = fy = 320, or smaller.

OUT/scene000/scene000/Easy/P000/ with
  image_left/000000_left.png
  depth_left/000000_left_depth.npy   float32 z-depth in metres; the sky is 10000
  pose_left.txt                      one line per frame: tx ty tz qx qy qz qw, camera to world, NED
OUT/val/scene000/...                 validation scenes, generated with different seeds
NED: x forward (north), y right (east), z down, for the camera and for the world. TartanAir's pixel
centres are at integers, its principal point at (320, 240). Intrinsics scale with the image.

With --fov, the field of view varies, and the output has the layout of pi3's data.folder:
OUT/scene000/{color/000000.jpg,depth/000000.png,pose/000000.txt,intrinsics.txt}; OUT/val/...
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np
from scipy.spatial.transform import Rotation

from synth import output
from synth.photos import find_photos, photo_settings, show_photos
from synth.scene import Camera, render, turn
from synth.world import make_camera, make_scene, random_path, rng_of

SIZE = (480, 640)
SKY = 10000.0
FARTHEST = 65.535  # metres, in 16-bit millimetres
NED_FROM_WORLD = np.diag([1.0, -1.0, -1.0])  # our world has z up
# Forward, right, down from OpenCV's right, down, forward
NED_FROM_CAMERA = np.array([[0.0, 0, 1], [1, 0, 0], [0, 1, 0]])


def sequence(
    seed: int,
    index: int,
    frames: int,
    stream: int = 30,
    size: tuple[int, int] = SIZE,
    fov: tuple[float, float] | None = None,
    roll: float = 0.0,
    photos: Sequence[Path] = (),
) -> tuple:
    """A static scene and the cameras of a walk around it: scene, cameras (frames). fov: see
    `random_camera`. roll: with `fov`, how far cameras are held askew, in degrees. photos: what most
    surfaces show.
    """
    rng = rng_of(seed, index, stream)
    path = random_path(rng, sweep=1.2)
    if fov:  # as held by hand: how the camera turns does not tell where it moves
        path.azimuth[1] *= rng.uniform(0, 0.6)
        path.target[1] = rng.normal(0, [0.6, 0.6, 0.2])
    scene = make_scene(rng, path, count=(10, 18), moving=0.0)
    if photos:
        show_photos(scene.materials, photos, rng)
    camera = random_camera(rng, size, fov)
    poses = [path.pose(i / max(frames - 1, 1)) for i in range(frames)]
    if fov:
        aside = rng.normal(0, [0.1, 0.2])  # radians, up and to the side
        askew = rng.normal(0, np.deg2rad(roll), 2)
        for share, pose in zip(np.linspace(-1, 1, frames), poses, strict=True):
            pose[:3, :3] = pose[:3, :3] @ turn([*share * aside, 0])
            pose[:3, :3] = pose[:3, :3] @ turn([0, 0, askew[0] + share * askew[1]])
    return scene, [camera(pose) for pose in poses]


def random_camera(
    rng: np.random.Generator, size: tuple[int, int], fov: tuple[float, float] | None
) -> Callable[[np.ndarray], Camera]:
    """Makes cameras of their cam_to_world: TartanAir's at this image size, or with a field of view
    between these two angles, in degrees.
    """
    if fov:
        return partial(make_camera, size, np.deg2rad(rng.uniform(*fov)))
    # Its centre (320, 240) where pixel centres are whole numbers is (320.5, 240.5) here.
    numbers = size[1] / SIZE[1] * np.array([320.0, 320.0, 320.5, 240.5])
    return partial(Camera, size[1], size[0], *numbers)


def views(*which, **options) -> list[dict]:
    """The rendered frames of a `sequence`, which has the same arguments."""
    scene, cameras = sequence(*which, **options)
    return [render(scene, camera) for camera in cameras]


def write_sequence(folder: Path, frames: list[dict]) -> None:
    """One sequence's folder from its frames."""
    (folder / "depth_left").mkdir()
    poses = []
    for i, frame in enumerate(frames):
        output.write_image(folder / "image_left" / f"{i:06d}_left.png", frame["rgb"])
        depth = np.where(np.isfinite(frame["depth"]), frame["depth"], np.float32(SKY))
        np.save(folder / "depth_left" / f"{i:06d}_left_depth.npy", depth)
        rotation, centre = frame["cam_to_world"][:3, :3], frame["cam_to_world"][:3, 3]
        turned = Rotation.from_matrix(NED_FROM_WORLD @ rotation @ NED_FROM_CAMERA.T)
        poses.append([*NED_FROM_WORLD @ centre, *turned.as_quat()])
    np.savetxt(folder / "pose_left.txt", poses, fmt="%.10g")


def write_own_sequence(folder: Path, frames: list[dict]) -> None:
    """One sequence's folder, in the layout of own sequences."""
    intrinsics = frames[0]["K"] - [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]  # first centre at (0, 0)
    np.savetxt(folder / "intrinsics.txt", intrinsics, fmt="%.10g")
    (folder / "pose").mkdir()
    for i, frame in enumerate(frames):
        depth = np.where(frame["depth"] < FARTHEST, 1000 * frame["depth"], 0)  # 0: unknown
        output.write_image(folder / "color" / f"{i:06d}.jpg", frame["rgb"])
        output.write_image(folder / "depth" / f"{i:06d}.png", np.rint(depth).astype(np.uint16))
        np.savetxt(folder / "pose" / f"{i:06d}.txt", frame["cam_to_world"], fmt="%.10g")


def _sequence(out: Path, make, args, split: str, stream: int, index: int) -> None:
    frames = partial(make, args.seed, index, args.frames, stream, args.size, args.fov, args.roll)
    name, write_frames = f"{split}scene{index:03d}", write_own_sequence
    if not args.fov:
        name, write_frames = f"{name}/scene{index:03d}/Easy/P000", write_sequence
    output.write_folder(out, name, lambda folder: write_frames(folder, frames()))


def arguments(parser) -> None:
    parser.add_argument("--scenes", type=int, default=3, help="training sequences")
    parser.add_argument("--val_scenes", type=int, default=1, help="validation sequences")
    parser.add_argument("--frames", type=int, default=6, help="frames per sequence")
    words = "field of view range in degrees; writes the data.folder layout instead of TartanAir's"
    parser.add_argument("--fov", type=float, nargs=2, metavar=("LOW", "HIGH"), help=words)
    words = "standard deviation of the cameras' roll in degrees; needs --fov"
    parser.add_argument("--roll", type=float, default=0.0, help=words)
    parser.add_argument("--photos", type=Path, help="folder of photos to use as textures")


def write(out: Path, args, make=views, **source) -> None:
    """Write the whole data set (module docstring); finished sequences are kept. `make` draws the
    frames as `views` does, `source` says in the stamp how.
    """
    if args.photos and make is views:
        photos = find_photos(args.photos)
        make = partial(views, photos=photos)
        source |= photo_settings(photos)
    if args.roll < 0 or (args.roll and not args.fov):
        raise SystemExit("pi3: --roll needs --fov, and an angle of at least 0 degrees")
    if args.fov and not 0 < args.fov[0] <= args.fov[1] < 180:
        raise SystemExit("pi3: --fov takes two angles below 180 degrees, the smaller one first")
    if not args.fov and 4 * args.size[0] != 3 * args.size[1]:
        raise SystemExit("pi3: TartanAir's images are 480x640, or smaller at the same ratio")
    output.stamp(out, "pi3", args, "seed size frames fov roll", source)
    for split, stream, count in (("", 30, args.scenes), ("val/", 31, args.val_scenes)):
        draw = partial(_sequence, out, make, args, split, stream)
        output.over(draw, range(count), args.workers, "validation" if split else "sequences")
