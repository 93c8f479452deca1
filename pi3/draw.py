"""Pictures: predicted beside true depth, cameras from above, what views see of each other."""

from collections.abc import Sequence

import cv2
import numpy as np
from torch import Tensor

from common.draw import BLACK, Scale, at_height, captioned, colorize, contact_sheet, side_by_side
from common.draw import stacked, text_width, with_captions, with_scale, with_title, write

from .nets.geometry import transform
from .sampling import BATCH_KEYS

WHITE = (255, 255, 255)
ERROR_LIMIT = "25%"  # what red stands for in the error of a `held_out_row`
ROW_HEIGHT = 256  # pixels, of a `held_out_row`
COLUMNS = ["views", "ground truth", "depth", "error", "cameras"]  # of a `held_out_row`
CHECK_LEGEND = [
    "The warped second frame should look like the first, except at occlusions. Black: no data.",
    Scale("Overlap", "0%", "100%", "of the other views see the pixel. Grey: none, or no depth."),
    "Table: percentage of the row's view that the column's view sees, in the same colours.",
]


def label(image: np.ndarray, text: str) -> np.ndarray:
    """A copy of an image with a line of text on a dark strip at its top."""
    image = image.copy()
    image[:18] //= 3
    write(image, text, (4, 13), 0.42, WHITE)
    return image


def depth_pictures(depth: np.ndarray) -> list[np.ndarray]:
    """Depth maps (N, H, W) in one colour scale over log depth; near is red, no depth black."""
    known = np.isfinite(depth) & (depth > 0)
    nearness = -np.log(np.where(known, depth, np.nan))
    near, far = depth_limits(depth)
    return [colorize(values, -np.log(far), -np.log(near)) for values in nearness]


def depth_limits(depth: np.ndarray) -> tuple[float, float]:
    """The nearest and the farthest depth that have a colour of their own."""
    known = depth[np.isfinite(depth) & (depth > 0)]
    return tuple(np.percentile(known, (2, 98))) if known.size else (1.0, np.e)


def both_depths(truth: np.ndarray, depth: np.ndarray, height: int = 0) -> list[np.ndarray]:
    """Pictures of true depth (N, H, W), then of predicted depth, brought to its median.

    height: draw them at this height, and give the first of each a scale in its own unit.
    """
    factor = _factor_to(truth, depth)
    both = np.concatenate([truth, depth * factor])
    pictures = depth_pictures(both)
    for place, unit in ((0, 1.0), (len(truth), factor)) if height else ():
        near, far = (f"{limit / unit:.3g}" for limit in depth_limits(both))
        pictures[place] = with_scale(pictures[place], far, near, height)
    return pictures


def _factor_to(truth: np.ndarray, depth: np.ndarray) -> float:
    both = (truth > 0) & (depth > 0)
    return np.median(truth[both]) / np.median(depth[both]) if both.any() else 1.0


def held_out_row(
    out: dict[str, np.ndarray], truth: dict[str, np.ndarray], frames: Sequence[int]
) -> list[np.ndarray]:
    """The COLUMNS of a validation sample: up to four views, and all cameras. out, truth: see
    validation.py's `truth_of`. frames: the numbers of the views.
    """
    count = min(len(frames), 4)
    height = ROW_HEIGHT // 2 - 2
    true = truth["depth"][:count]
    depth = out["local_points"][:count, ..., 2]
    maps = both_depths(true, depth, height)
    errors = np.abs(depth * _factor_to(true, depth) - true) / np.where(true > 0, true, np.nan)

    views = zip(truth["images"][:count], frames, strict=False)
    labelled = [label(at_height(image, height), f"frame {frame}") for image, frame in views]
    true_maps = maps[:count]
    predicted_maps = maps[count:]
    error_maps = [colorize(error, 0, 0.25) for error in errors]
    columns = [labelled, true_maps, predicted_maps, error_maps]
    grids = [contact_sheet(images, (count + 1) // 2, height=height) for images in columns]
    return [*grids, _cameras(out["camera_poses"], truth["poses"], frames)]


def _cameras(poses: np.ndarray, truth: np.ndarray, frames: Sequence[int]) -> np.ndarray:
    """Predicted and true cameras from above, with the same first camera and the same extent."""
    if not np.isfinite(poses).all():
        return label(np.full((ROW_HEIGHT, ROW_HEIGHT, 3), 255, np.uint8), "not finite")
    poses, truth = (np.linalg.inv(it[0].astype(float)) @ it for it in (poses, truth))
    extent, true_extent = (np.linalg.norm(it[:, :3, 3]) for it in (poses, truth))
    poses[:, :3, 3] *= true_extent / max(extent, 1e-12)
    no_points = np.zeros((0, 3))
    names = [str(frame) for frame in frames]
    image = top_down(poses, no_points, no_points, truth, ROW_HEIGHT - 18, names, camera_size=0.12)
    image = cv2.copyMakeBorder(image, 18, 0, 9, 9, cv2.BORDER_CONSTANT, value=WHITE)
    return label(image, "top view; grey: ground truth")


def top_down(
    poses: np.ndarray,
    points: np.ndarray,
    colours: np.ndarray,
    truth: np.ndarray | None = None,
    size: int = 480,
    names: Sequence[str] = (),
    camera_size: float = 0.05,
) -> np.ndarray:
    """Cameras and points from above, (size, size, 3) uint8. poses (N, 4, 4): camera-to-world, the
    first blue and the last red, with their `names`; truth: others in the same frame, in grey.
    camera_size: as a fraction of the picture.
    """
    right, forward, up = map_axes(poses)
    plan = np.stack([right, forward], 1)  # (3, 2)
    every = poses if truth is None else np.concatenate([truth, poses])
    places = every[:, :3, 3] @ plan
    flat = (plan.T @ points.T).T  # stored by columns, as NumPy is slow along an axis of 2
    low, high = places.min(0), places.max(0)
    if len(flat):
        distance = np.linalg.norm(flat - places.mean(0), axis=1)
        is_far = distance > 4 * np.median(distance)  # a horizon would shrink all else
        near = flat.T.compress(~is_far, axis=1)
        least, most = np.percentile(near, (2, 98), axis=1)
        low = np.minimum(low, least)
        high = np.maximum(high, most)
    span = max((1 + 3 * camera_size) * (high - low).max(), 1e-6)

    def pixels(places: np.ndarray) -> np.ndarray:
        """Places (n, 2) on the map -> (x, y) in the picture."""
        return ((places - (low + high) / 2) / span * (1, -1) + 0.5) * (size - 1)

    image = np.full((size, size, 3), 255, np.uint8)
    x, y = np.rint(pixels(flat)).astype(int).T
    inside = np.flatnonzero((x >= 0) & (x < size) & (y >= 0) & (y < size))
    cells = (y * size + x)[inside]
    heights = (points @ up)[inside]
    highest = np.full(size * size, -np.inf, heights.dtype)
    np.maximum.at(highest, cells, heights)
    on_top = inside[heights == highest[cells]]
    image[y[on_top], x[on_top]] = colours[on_top]

    if truth is not None and len(truth) == len(poses):  # a line from each camera to its true place
        for ends in np.rint(pixels(places)).astype(int).reshape(2, -1, 2).swapaxes(0, 1).tolist():
            cv2.line(image, *ends, (190, 190, 190), 1, cv2.LINE_AA)
    shades = colorize(np.linspace(0, 1, len(poses))[None], 0, 1)[0].tolist()
    shades = [[130, 130, 130]] * (len(every) - len(poses)) + shades
    for pose, shade in zip(every, shades, strict=True):
        ahead = pose[:3, 3] + camera_size * span * pose[:3, 2]
        side = 0.6 * camera_size * span * pose[:3, 0]
        corners = pixels(np.stack([pose[:3, 3], ahead + side, ahead - side]) @ plan)
        corners = np.rint(16 * corners).astype(np.int32)  # OpenCV takes sixteenths of a pixel
        cv2.polylines(image, [corners], True, shade, 2, cv2.LINE_AA, shift=4)
        cv2.circle(image, corners[0].tolist(), 3 * 16, shade, -1, cv2.LINE_AA, shift=4)
    taken = np.zeros(image.shape[:2], bool)  # by names
    places = np.rint(pixels(poses[:, :3, 3] @ plan)).astype(int).tolist()
    for (x, y), name in zip(places, names, strict=False):
        width = text_width(name, 0.5)
        height = 14  # of a line at that size
        x, y = max(0, x - width // 2), y + 2 * height
        box = taken[max(0, y - height) : y + 2, x : x + width + 4]
        if not box.any():
            box[:] = True
            write(image, name, (x, y), 0.5)
    return image


def map_axes(poses: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Right, forward and up (3,) of a map: where these cameras' tops point, and where they look."""
    up = -poses[:, :3, 1].mean(0)
    up = up / max(np.linalg.norm(up), 1e-9)
    forward = poses[:, :3, 2].mean(0)
    forward = forward - up * (forward @ up)
    if np.linalg.norm(forward) < 0.05:  # they look all around: any direction will do
        forward = np.cross(up, np.eye(3)[np.abs(up).argmin()])
    forward = forward / np.linalg.norm(forward)
    return np.cross(forward, up), forward, up


def overlap_picture(images: np.ndarray, seen: np.ndarray, names: list[str]) -> np.ndarray:
    """Views (N, H, W, 3), below each the part that other views see, and a table: per cent of view i
    (row) that view j sees. seen: (N, N, H, W) bool, the pixels of i that j sees.
    """
    views, height = images.shape[:2]
    share = (seen.sum(1) - seen[range(views), range(views)]) / (views - 1)  # of the other views
    overlaps = []
    for image, part in zip(images, share, strict=True):
        grey = 0.35 * image.mean(-1, keepdims=True)
        tinted = 0.5 * image + 0.5 * colorize(part, 0, 1)
        overlaps.append(("overlap", np.where(part[..., None] > 0, tinted, grey).astype(np.uint8)))
    above = captioned(list(zip(names, images, strict=True)), height)
    pictures = stacked([above, captioned(overlaps, height)])
    table = _overlap_table(seen.mean((2, 3)))
    table = captioned([("overlap (%)", table)], len(table))
    return side_by_side([pictures, table], 4)


def _overlap_table(shares: np.ndarray, cell: int = 36) -> np.ndarray:
    """Fractions (N, N) as percentages on their colours, in black or white, whichever stands out."""
    colours = colorize(shares, 0, 1)
    is_light = cv2.cvtColor(colours, cv2.COLOR_RGB2GRAY) > 128
    table = colours.repeat(cell, 0).repeat(cell, 1)
    for (i, j), value in np.ndenumerate(shares):
        text = f"{100 * value:.0f}"
        place = (j * cell + (cell - text_width(text, 0.45)) // 2, i * cell + cell // 2 + 5)
        ink = BLACK if is_light[i, j] else WHITE
        write(table, text, place, 0.45, ink)
    return table


def draw_batch(batch: dict, out: dict[str, Tensor]) -> np.ndarray:
    """Images, true and predicted depth of up to six views of a batch's first sample, and its
    further keys that have a number for each pixel.
    """
    images = batch["images"][0, :6].numpy()
    depth = out["local_points"][0, :6, ..., 2].detach().cpu().numpy()
    height = max(160, images.shape[1])
    maps = both_depths(batch["depth"][0, :6].numpy(), depth, height)
    count = len(images)
    shown = {"image": images, "true depth": maps[:count], "depth": maps[count:]}
    for name, value in batch.items():
        is_map = isinstance(value, Tensor) and value.shape == batch["depth"].shape
        if is_map and name not in BATCH_KEYS:
            labels = value[0, :6].numpy().astype(np.float32)
            known = labels[np.isfinite(labels)]
            limits = (known.min(initial=0), known.max(initial=1))
            shown[name] = [colorize(view, *limits) for view in labels]
    rows = []
    for name, row in shown.items():
        sheet = contact_sheet([*row], columns=count, height=height)
        rows.append(with_captions(sheet, [f"{name}\nview {view}" for view in range(count)]))
    return with_title(np.concatenate(rows), batch.get("path", [""])[0])


def points_of(batch: dict, out: dict[str, Tensor]) -> list[np.ndarray]:
    """The first sample's predicted points (n, 3), their colours and the cameras."""
    poses = out["camera_poses"][0].detach().float()
    points = transform(poses, out["local_points"][0].detach().float())
    colours = batch["images"][0].view(-1, 3)
    return [values.cpu().numpy() for values in (points.view(-1, 3), colours, poses)]
