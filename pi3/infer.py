"""Cameras and points of images or a video: poses and depth (.npz), a point cloud (.ply), previews.

python pi3/infer.py photos/ --out scene/
python pi3/infer.py photos/ --colmap --out scene/          also a project for COLMAP and splatting
python pi3/infer.py --checkpoint model.safetensors walk.mp4 --interval 10 --chunk 64 --out scene/
python pi3/infer.py --checkpoint x photos/ --conditions my_sequences/NAME --out scene/
"""

import sys
from argparse import BooleanOptionalAction, Namespace
from collections import Counter
from collections.abc import Iterable, Iterator
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.infer", __file__)

import numpy as np
import torch
from scipy.special import expit

from common import config, dist
from common.draw import sheet, write_points
from common.export import OnnxFile
from common.files.cells import read_numbers
from common.files.depth import in_metres, list_depths, read_depth
from common.files.faults import noting
from common.files.frames import list_frames
from common.files.images import IMAGES, image_size, read_visible
from common.files.pairing import pair_with
from common.files.photographs import has_aspect, list_photographs, result_names
from common.files.tables import read_pose
from common.files.video import VideoReader
from common.gpu import DEVICES
from common.images import write_image, write_ply
from common.memory import is_exhausted
from common.sets.folders import COLOUR, DEPTH, camera_of, part_of
from common.zoo import hub
from common.zoo.messages import NAMES, advise, tell_weights
from common.zoo.pretrained import included

from .colmap import earlier_files, views_of, write_project
from .draw import depth_limits, depth_pictures, top_down
from .eval import predict_scene
from .metrics import align_poses, umeyama
from .model import Pi3, Pi3X, resized
from .nets.edges import depth_edge, depth_normal_edge, point_normals
from .nets.given import Given, known_views
from .nets.geometry import intrinsics_from_points, scale_intrinsics
from .refine import MOST_VIEWS, is_wanted, refine
from .weights import NETWORKS, QUALITY, file_of, load_model

PICTURES = ("overview.jpg", "cameras.png")  # that this script writes beside cameras.npz
_COLMAP_POINTS = 100_000  # at most, as a start for Gaussian splatting; points.ply has the others


def find_inputs(paths: list[Path]) -> list[Path]:
    """The files of an input; of a folder the images, without those that this script writes."""
    for path, count in Counter(path.absolute() for path in paths).items():
        if count > 1:
            raise ValueError(f"{path} is named {count} times: name each image once")
    if len(paths) != 1 or not paths[0].is_dir():
        return paths
    folder = paths[0]
    images = list_photographs(folder)
    if (folder / "cameras.npz").exists():
        images = [file for file in images if file.name not in PICTURES]
    if not images:
        raise ValueError(f"{folder}: no image in it, of {', '.join(IMAGES)}")
    return images


def refuse_to_overwrite(inputs: list[Path], out: Path) -> None:
    """ValueError where a result would take the place of an input."""
    results = {(out / name).resolve() for name in PICTURES}
    for path in inputs:
        if path.resolve() in results or path.resolve().parent == (out / "depth").resolve():
            raise ValueError(f"{path} would be overwritten: choose another folder for --out")


def read_inputs(
    paths: list[Path],
    interval: int | None,
    failed: list[str],
    visible: dict[str, np.ndarray] | None = None,
    times: list[float] | None = None,
) -> Iterator[tuple[str, np.ndarray]]:
    """(name, image (h, w, 3) uint8 RGB) of each image file, or of every 10th frame of a video; with
    `interval` of every N-th.

    failed: gets a line for each image that cannot be read; ValueError if none can. visible: gets
    the mask (h, w) of each image that has transparent parts. times: gets each frame's, in seconds.
    """
    if _is_video(paths):
        video = VideoReader(paths[0], square_pixels=True)
        for number, time, image in video.frames(range(0, sys.maxsize, interval or 10)):
            if times is not None:
                times.append(time)
            yield f"{number:06d}", image
        return
    files = _files_by_name(paths, interval)
    for name, path in files.items():
        with noting(failed):
            image, mask = read_visible(path)
            if visible is not None and not mask.all():
                visible[name] = mask
            yield name, image
    if len(failed) == len(files):
        raise ValueError(failed[0])


def _is_video(paths: list[Path]) -> bool:
    return len(paths) == 1 and paths[0].suffix.lower() not in IMAGES


def _files_by_name(paths: list[Path], interval: int | None) -> dict[str, Path]:
    """{name: file} of the images that `read_inputs` reads; empty for a video."""
    if _is_video(paths):
        return {}
    paths = paths[:: interval or 1]
    return dict(zip(result_names(paths), paths, strict=True))


def to_one_size(
    inputs: Iterable[tuple[str, np.ndarray]], pixel_limit: int
) -> tuple[np.ndarray, dict[str, tuple[int, ...]]]:
    """Images (N, H, W, 3) of the size that suits the first one, and {name: shape before}."""
    images, shapes = [], {}
    for name, image in inputs:
        shapes[name] = image.shape
        first = next(iter(shapes.values()))
        images.append(resized(image, first, pixel_limit))
    cropped = sum(shape != first for shape in shapes.values())
    if cropped:
        print(f"{cropped} images differ in size from the first one: cropped to its aspect ratio")
    return np.stack(images), shapes


def read_conditions(
    folder: Path,
    shapes: dict[str, tuple[int, ...]],
    size: tuple[int, int],
    camera_name: str | None = None,
) -> Given:
    """Known values of images, by their names, in a sequence as training reads it: depth, poses and
    cameras. Each may be missing.
    """
    named = [Path(f"{name}.png") for name in shapes]
    photos = pair_with(named, list_frames(part_of(folder, COLOUR) or folder / "color"))
    maps = pair_with(named, list(list_depths(part_of(folder, DEPTH) or folder / "depth").values()))
    poses = pair_with(named, list_frames(folder / "pose", (".txt",)))
    rows = []  # depth, intrinsics and pose of each image
    for name, photo, depth_file, pose_file in zip(shapes, photos, maps, poses, strict=True):
        shape = shapes[name]
        depth = K = pose = camera = None
        files = (f"intrinsics/{name}.txt", "intrinsics.txt", "camera.json")
        if any((folder / file).is_file() for file in files):
            camera = camera_of(folder, name, image=photo, camera_name=camera_name)
            if camera.distortion.any():
                remedy = "`tools/data.py convert` undistorts the sequence: use its images"
                raise ValueError(f"{folder}: a camera with distortion: {remedy}")
        if depth_file:
            depth = in_metres(read_depth(depth_file), (camera and camera.depth_scale) or 1000.0)
            if not has_aspect(depth, shape[1::-1]):
                remedy = "align the depth with the colour camera first"
                raise ValueError(f"{depth_file}: not of its image's aspect ratio: {remedy}")
        if camera:
            # Without a size, it is for the sequence's images; without those, by its centre
            sizes = [shape[1::-1], *([] if depth is None else [depth.shape[::-1]])]
            off_centre = np.abs(2 * camera.K[:2, 2] / np.array(sizes) - 1).max(1)
            made_for = image_size(photo) if photo else sizes[off_centre.argmin()]
            width, height = camera.size or made_for
            K = scale_intrinsics(camera.K, shape[1] / width, shape[0] / height)
        if pose_file and np.isfinite(read_numbers(pose_file, (12, 16))).all():  # else it was lost
            pose = read_pose(pose_file)
        rows.append((depth, K, pose))
    known = dict(zip(("depth", "intrinsics", "poses"), zip(*rows, strict=True), strict=True))
    counts = {kind: sum(x is not None for x in values) for kind, values in known.items()}
    if not any(counts.values()):
        remedy = "name a sequence with depth/, pose/ or intrinsics.txt for images of these names"
        raise ValueError(f"{folder}: nothing about {next(iter(shapes))}: {remedy}")
    found = ", ".join(f"{kind} of {count}" for kind, count in counts.items())
    print(f"known for {len(shapes)} images: {found}")
    return known_views(list(shapes.values()), size, *known.values())


def predict_parts(
    model: Pi3, images: np.ndarray, chunk: int, overlap: int, dtype, given: Given | None = None
) -> dict[str, np.ndarray]:
    """The output for images (N, H, W, 3) uint8, without a batch axis. More than `chunk` of them are
    processed in parts that share `overlap` images, and aligned by the points of these.
    """
    merged = {}
    for start in range(0, max(1, len(images) - overlap), chunk - overlap):
        known = given and given.part(start, start + chunk)
        out = predict_scene(model, images[start : start + chunk], dtype, known)
        out.pop("metric", None)
        if merged:
            shared = {name: value[:overlap] for name, value in out.items()}
            before = {name: value[start:] for name, value in merged.items()}
            both = surest(shared) & surest(before)
            if both.sum() >= 10:  # else there is nothing to go by: the part stays as it is
                scale, R, t = umeyama(shared["points"][both], before["points"][both])
                out["points"] = scale * out["points"] @ R.T + t
                out["local_points"] = scale * out["local_points"]
                out["camera_poses"] = align_poses(out["camera_poses"], scale, R, t)
            for name, value in merged.items():
                out[name] = np.concatenate([value, out[name][overlap:]], dtype=np.float32)
        merged = out
    return merged


def surest(out: dict[str, np.ndarray]) -> np.ndarray:
    """Mask (N, H, W) of the points to align by: the usable ones, or the surest tenth of all."""
    mask = usable(out, confidence=0.05, edge="depth")
    if mask.sum() >= 10 or "conf" not in out:
        return mask
    confidence = out["conf"][..., 0]
    return np.isfinite(out["points"]).all(-1) & (confidence >= np.quantile(confidence, 0.9))


def usable(out: dict[str, np.ndarray], confidence: float, edge: str) -> np.ndarray:
    """Mask (N, H, W) of sure points in front, off edges of a kind: depth | depth_normal | none."""
    points = torch.from_numpy(out["local_points"])
    mask = np.isfinite(out["points"]).all(-1) & (out["local_points"][..., 2] > 0)
    if "conf" in out:
        mask &= expit(out["conf"][..., 0]) > confidence
    smooth = mask
    if edge == "depth":
        smooth = mask & ~depth_edge(points[..., 2]).numpy()
    if edge == "depth_normal":
        views = zip(points, torch.from_numpy(mask), strict=True)  # all at once take much memory
        smooth = mask & ~np.stack([depth_normal_edge(*view).numpy() for view in views])
    # After a short training everything is rough, and edges mean nothing.
    return smooth if smooth.sum() > 0.3 * mask.sum() else mask


def _normals(out: dict[str, np.ndarray], keep: np.ndarray) -> np.ndarray:
    """Unit normals (n, 3) of the points in `keep` (N, H, W), in the world, facing their camera. A
    point without neighbours gets the direction to the camera.
    """
    found = []
    for points, mask, pose in zip(out["local_points"], keep, out["camera_poses"], strict=True):
        normals = point_normals(torch.from_numpy(points), torch.from_numpy(mask))[0].numpy()[mask]
        to_camera = -points[mask] / np.linalg.norm(points[mask], axis=1, keepdims=True)
        normals[np.vecdot(normals, to_camera) < 0] *= -1
        is_unit = np.linalg.norm(normals, axis=1, keepdims=True) > 0.999
        found.append(np.where(is_unit, normals, to_camera) @ pose[:3, :3].T)
    return np.concatenate(found)


def overview(
    images: np.ndarray, maps: list[np.ndarray], names: list[str], depth: np.ndarray, unit: str
) -> np.ndarray:
    """Up to four images over their maps of depth; depth: all that is shown in them; unit: of it."""
    shown = np.linspace(0, len(images) - 1, min(4, len(images))).astype(int)
    pictures = {names[i]: images[i] for i in shown}
    text = "" if unit else ", up to scale"
    pictures |= {f"depth of {names[i]}{text}": maps[i] for i in shown}
    near, far = depth_limits(depth)
    values = [f"{value:.3g}{unit}" for value in np.geomspace(near, far, 5)]
    return sheet(pictures, columns=len(shown), scale=values)


def _tell_unused(args: Namespace, device: torch.device, has_confidence: bool) -> None:
    """Name the options on the command line that have no effect in this call."""
    unused = {}
    if not has_confidence:
        unused["--conf"] = "this network predicts no confidence"
    if not args.conditions:
        options = ("--camera", "--given_unit", "--no-given_unit")
        unused |= dict.fromkeys(options, "it needs --conditions")
    if args.amp != "off" and (args.onnx or device.type != "cuda"):
        unused["--amp"] = "16-bit precision needs --checkpoint and a CUDA GPU"
    for option in (word.partition("=")[0] for word in sys.argv):
        if option in unused:
            print(f"{option} has no effect: {unused[option]}")


def _tell_matches(out: dict[str, np.ndarray], names: list[str]) -> None:
    """Say which cameras the refinement could not improve."""
    if "matched" not in out:
        print("WARNING: the images have too few matches to refine: the results are the network's")
    elif not out["matched"].all():
        alone = np.array(names)[~out["matched"]]
        listed = ", ".join(alone[:5]) + " ..." * (len(alone) > 5)
        print(f"WARNING: {len(alone)} images match no other and keep the network's pose: {listed}")


def main() -> None:
    args = parse_arguments()
    device = dist.start(chosen=args.device)
    dtype = dist.autocast_dtype(args.amp, device) if device.type == "cuda" else None
    inputs = find_inputs(args.input)
    refuse_to_overwrite(inputs, args.out)
    project = args.out / "colmap"
    if args.colmap:
        earlier_files(project, inputs)  # a refusal need not wait for the network
    if args.onnx:
        model = OnnxFile(args.onnx)
        pixel_limit = model.about.get("pixel_limit", 255_000)
    else:
        args.checkpoint = args.checkpoint or included(Path(__file__).parent)
        model = load_model(args.checkpoint, device)
        tell_weights(file_of(args.checkpoint))
        pixel_limit = model.pixel_limit
    unit = " m" if isinstance(model, Pi3X) else ""  # else up to scale
    failed = []
    visible = {}
    times = []
    pixel_limit = args.pixel_limit or pixel_limit
    full_size = read_inputs(inputs, args.interval, failed, visible, times)
    images, shapes = to_one_size(full_size, pixel_limit)
    names = list(shapes)
    size = images.shape[2:0:-1]
    files = _files_by_name(inputs, args.interval)
    views = views_of(shapes, files, size)
    if _is_video(inputs) and not args.interval:
        print(f"{inputs[0]}: every 10th frame is used; --interval sets another step")
    given = None
    if args.conditions:
        if not unit:
            raise ValueError("--conditions is for Pi3X: add --checkpoint x")
        given = read_conditions(args.conditions, shapes, size, args.camera)
        given = given._replace(keeps_unit=args.given_unit)
    print(f"{len(images)} images of {size[0]}x{size[1]}: finding cameras and points", flush=True)
    try:
        out = predict_parts(model, images, args.chunk, args.overlap, dtype, given)
    except Exception as error:
        if not is_exhausted(error):
            raise
        together = f"{min(len(images), args.chunk)} images together"
        remedy = "lower --chunk or --pixel_limit"
        raise ValueError(f"not enough memory for {together}: {remedy}") from None
    refined = is_wanted(args.refine, args.checkpoint, len(images))
    if refined:
        print("refining them by bundle adjustment with SIFT matches", flush=True)
        originals = (image for _, image in read_inputs(inputs, args.interval, []))
        out = refine(originals, out, [view.camera for view in views])
        _tell_matches(out, names)
        refined = "matched" in out
    _tell_unused(args, device, "conf" in out)
    # The patches of `base` do not join smoothly: all their borders would count as edges.
    edge = args.edge or ("none" if args.checkpoint == "base" else "depth_normal")
    keep = usable(out, args.conf, edge)
    for name, mask in visible.items():
        alpha = resized(np.uint8(mask) * 255, shapes[names[0]], pixel_limit)
        keep[names.index(name)] &= alpha > 127
    depth = out["local_points"][..., 2]
    poses = out["camera_poses"]
    points, colours = out["points"][keep], images[keep]
    normals = _normals(out, keep)
    if len(points) > args.max_points:
        print(f"points.ply has {args.max_points} of {len(points)} points: --max_points sets that")
        chosen = np.linspace(0, len(points) - 1, args.max_points).astype(int)
        points, colours, normals = points[chosen], colours[chosen], normals[chosen]

    args.out.mkdir(parents=True, exist_ok=True)
    write_ply(args.out / "points.ply", points, colours, normals)
    K = out.get("intrinsics")  # of the refinement, whose poses fit no others
    if K is None:
        K = intrinsics_from_points(torch.from_numpy(out["local_points"])).numpy()
    arrays = {"names": np.array(names), "camera_to_world": poses, "intrinsics": K}
    arrays |= {"size": np.array(size), "depth": depth, "keep": keep}
    if times:
        arrays["times"] = np.array(times)
    np.savez_compressed(args.out / "cameras.npz", **arrays)
    maps = depth_pictures(np.where(keep, depth, 0))
    for name, picture in zip(names, maps, strict=True):
        write_image(args.out / "depth" / f"{name}.png", picture)
    picture = top_down(poses, points, colours, size=800, names=names)
    write_image(args.out / "cameras.png", picture)
    write_image(args.out / "overview.jpg", overview(images, maps, names, depth[keep], unit))

    print(f"{keep.mean():.0%} of the points kept")
    if keep.mean() < 0.2:
        print("for more points, use --edge none or a smaller --conf")
    print(f"{args.out}/cameras.npz: camera_to_world (N, 4, 4), intrinsics (N, 3, 3), depth, keep")
    print(f"{args.out}/points.ply, cameras.png (from above), overview.jpg, depth/")
    if args.colmap:
        again = read_inputs(inputs, args.interval, [])
        sources = ((image, files.get(name)) for name, image in again)
        most = min(args.max_points, _COLMAP_POINTS)
        print(write_project(project, views, sources, arrays, images, most))
        if not refined:
            print("WARNING: unrefined cameras may be too inaccurate for splatting: see --refine")
    elif (project / "files.json").exists():
        print(f"{project} is from an earlier call: --colmap updates it")
    print(f"lengths are in {'metres, or the unit of --conditions' if unit else 'an unknown unit'}")
    write_points(args.out / "tb", {"scene": (points, colours, poses)})
    advise(args.onnx or args.checkpoint, QUALITY, NETWORKS[0], refined)
    if failed:
        raise ValueError(f"{len(failed)} images left out: {'; '.join(failed)}")


def parse_arguments() -> Namespace:
    parser = config.parser(__doc__, hub.table(NETWORKS))
    add = parser.add_argument
    count = config.number(int, 1)
    words = "image files, a folder of them, or a video"
    add("input", nargs="*", action="extend", type=Path, help=words)
    add("--data_path", dest="input", action="append", type=Path, help="the same")
    network = parser.add_mutually_exclusive_group()
    network.add_argument("--checkpoint", "--ckpt", help=NAMES)
    network.add_argument("--onnx", help="run an ONNX file from export.py instead")
    add("--out", "--save_path", required=True, type=Path, help="output folder")
    add("--conditions", type=Path, metavar="FOLDER", help="depth and cameras for Pi3X: a sequence")
    add("--camera", metavar="NAME", help="which camera of its camera file, if that has several")
    words = "return lengths in the unit of these, not in the network's own metres; default: yes"
    add("--given_unit", action=BooleanOptionalAction, default=True, help=words)
    add("--interval", type=count, help="use every INTERVAL-th image; default: 1, for a video 10")
    add("--conf", type=float, default=0.1, help="keep points with at least this confidence, 0 to 1")
    words = "also write OUT/colmap: the full-size images, cameras and points as a COLMAP project"
    add("--colmap", action="store_true", help=words)
    words = f"bundle adjustment by SIFT matches; default: with `base` and up to {MOST_VIEWS} images"
    add("--refine", action=BooleanOptionalAction, help=words)
    words = "remove points at edges of this kind; default: depth_normal, with `base` none"
    add("--edge", choices=["depth", "depth_normal", "none"], help=words)
    add("--pixel_limit", type=config.number(int, 196), help="default: as in training, <= 255,000")
    add("--chunk", type=count, default=1000, help="images that are processed together")
    add("--overlap", type=count, default=6, help="images shared by two consecutive chunks")
    add("--max_points", type=count, default=5_000_000, help="points in the cloud, at most")
    add("--device", help=DEVICES)
    add("--amp", default="on", choices=["off", "on", "bf16", "fp16"], help="precision on a GPU")
    args = parser.parse_args()
    if not args.input:
        parser.error("no input: name image files, a folder of them, or a video")
    if args.overlap >= args.chunk:
        parser.error("--overlap must be smaller than --chunk")
    return args


if __name__ == "__main__":
    dist.run(main)
