"""Scenes in Hypersim's layout: the inside of a box, rendered along the rays that its authors
define. It shares no code with the reader.

Pixel (x, y) has u = (2x + 1) / W - 1 and v = 1 - (2y + 1) / H. Its ray is M (u, v, 1) in the axes
of the stored orientation: x right, y up, z backwards. The world's z points up.
"""

import io
from functools import cache
from pathlib import Path

import cv2
import h5py
import numpy as np
from scipy.spatial.transform import Rotation

CAMERAS = "metadata_camera_parameters.csv"
SPLIT = "metadata_images_split_scene_v1.csv"
PREVIEW = "images/scene_cam_00_final_preview"
GEOMETRY = "images/scene_cam_00_geometry_hdf5"
ORIENTATIONS = "_detail/cam_00/camera_keyframe_orientations.hdf5"
POSITIONS = "_detail/cam_00/camera_keyframe_positions.hdf5"
LOW, HIGH = np.array([-2.5, -2.0, 0.0]), np.array([3.0, 2.5, 2.8])  # the box's corners, metres


def image_file(number: int) -> str:
    return f"{PREVIEW}/frame.{number:04d}.tonemap.jpg"


def distance_file(number: int) -> str:
    return f"{GEOMETRY}/frame.{number:04d}.depth_meters.hdf5"


def lens(shift=(0.0, 0.0), tilt=(0.0, 0.0), fov: float = 60) -> np.ndarray:
    """M (3, 3) of a 4:3 camera. shift: along u and v, in half images. tilt: of the sensor's u and v
    axes, in degrees; both together cause a skew.
    """
    half = np.tan(np.radians(fov / 2)) * np.array([1, 0.75])
    M = np.diag([*half, -1])
    M[:2, 2] = half * shift
    M[2, :2] = half * np.tan(np.radians(tilt))
    return M


def poses(count: int, turn: float = 7) -> tuple[np.ndarray, np.ndarray]:
    """Orientations (N, 3, 3) and positions (N, 3) in metres. turn: degrees between frames."""
    steps = np.arange(count)
    angles = np.column_stack([80 + 3 * np.sin(steps), turn * steps - 55])
    places = np.column_stack([np.sin(steps / 4) - 1, -np.sin(steps / 6), 1.4 + np.sin(steps) / 10])
    return Rotation.from_euler("xz", angles, degrees=True).as_matrix(), places


def points(M: np.ndarray, orientation: np.ndarray, place: np.ndarray, size) -> np.ndarray:
    """The world points (H, W, 3) that the pixels show, in metres. size: (W, H)."""
    width, height = size
    x, y = np.meshgrid(np.arange(width), np.arange(height))
    uv1 = np.stack([(2 * x + 1) / width - 1, 1 - (2 * y + 1) / height, np.ones(x.shape)], -1)
    rays = uv1 @ (orientation @ M).T
    with np.errstate(divide="ignore"):
        reach = np.abs((np.where(rays > 0, HIGH, LOW) - place) / rays).min(-1)
    return place + rays * reach[..., None]


def waves(world: np.ndarray) -> np.ndarray:
    """Smooth colours, which JPEG and resampling keep."""
    return 128 + 100 * np.sin(3 * world)


@cache
def _noise() -> np.ndarray:
    values = np.random.default_rng(0).uniform(0, 255, (128, 128, 3)).astype(np.float32)
    return cv2.resize(values, (1024, 1024), interpolation=cv2.INTER_CUBIC)


def speckles(world: np.ndarray) -> np.ndarray:
    """Colours in which views can be matched."""
    places = (world @ [[50, 20], [-30, 40], [25, 55]] + 450).astype(np.float32)
    return cv2.remap(_noise(), places, None, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)


def grey(world: np.ndarray) -> np.ndarray:
    return np.full(world.shape, 128)


def hdf5_bytes(values: np.ndarray, **options) -> bytes:
    buffer = io.BytesIO()
    with h5py.File(buffer, "w") as file:
        file.create_dataset("dataset", data=values, **options)
    return buffer.getvalue()


def write_array(path: Path, values: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(hdf5_bytes(values))


def add_rows(root: Path, name: str, M: np.ndarray, unit: float, split: str, count: int) -> None:
    """Adds a scene to both tables. Its last row is a frame that was not released."""
    rays = ",".join(f"M_cam_from_uv_{row}{column}" for row in range(3) for column in range(3))
    titles = {
        CAMERAS: f"scene_name,settings_units_info_meters_scale,camera_physical_lens_file,{rays}",
        SPLIT: "scene_name,camera_name,frame_id,included_in_public_release,exclude_reason,"
        "split_partition_name",
    }
    rows = {
        CAMERAS: [f'{name},{unit},"AColor(0, 0, 0, 0)",{",".join(map(str, M.ravel()))}'],
        SPLIT: [f"{name},cam_00,{number},True,,{split}" for number in range(count)],
    }
    rows[SPLIT].append(f"{name},cam_00,{count},False,OUTSIDE VIEWING AREA,")
    for table, lines in rows.items():
        title = [] if (root / table).exists() else [titles[table]]
        with open(root / table, "a", encoding="utf-8") as file:
            file.writelines(f"{line}\n" for line in title + lines)


def write_scene(
    root: Path,
    name: str = "ai_001_001",
    M: np.ndarray | None = None,
    split: str = "train",
    unit: float = 0.0254,
    count: int = 2,
    size: tuple[int, int] = (64, 48),
    paint=waves,
    turn: float = 7,
) -> np.ndarray:
    """Writes a scene with one camera path. Returns its world points (N, H, W, 3) in metres.

    unit: metres per asset unit. paint: world points -> RGB.
    """
    M = lens() if M is None else M
    scene = root / name
    orientations, places = poses(count, turn)
    write_array(scene / ORIENTATIONS, orientations)
    write_array(scene / POSITIONS, places / unit)
    (scene / PREVIEW).mkdir(parents=True)
    world = np.stack([points(M, *pose, size) for pose in zip(orientations, places, strict=True)])
    for number, shown in enumerate(world):
        distance = np.linalg.norm(shown - places[number], axis=-1)
        write_array(scene / distance_file(number), distance.astype(np.float16))
        image = paint(shown).clip(0, 255).round().astype(np.uint8)
        cv2.imwrite(str(scene / image_file(number)), image[..., ::-1])
    add_rows(root, name, M, unit, split, count)
    return world
