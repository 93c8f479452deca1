"""Track points through a video with a trained LBM: writes tracks (.npz), a drawn video (.mp4) and
an image (.png).

python lbm/infer.py clip.mp4 --grid 10 --out tracks/
python lbm/infer.py --checkpoint lbm.pt frames/ --points points.csv --out tracks/
python lbm/infer.py clip.mp4 --points points.csv --backward --csv --out tracks/

Frames count from 0. The centre of the first pixel is at (0.5, 0.5).
"""

import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator
from functools import partial
from importlib.util import spec_from_file_location
from itertools import islice
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.infer", __file__)

import cv2
import numpy as np
import torch
from tqdm import tqdm

from common import config, dist
from common.draw import sheet
from common.files.disk import blame
from common.files.images import IMAGES, read_visible
from common.files.npy import load_npy
from common.files.photographs import list_photographs
from common.files.tables import read_table
from common.files.video import Mp4Writer, VideoReader
from common.images import write_image
from common.zoo import hub
from common.zoo.messages import NAMES, advise

from . import baselines
from .backward import read_backwards
from .draw import Drawing, colours
from .eval import add_model_options, open_model
from .export import OnnxLBM
from .labels import write_labels
from .model import _track_backward, at_frame, check_points, point_grid, track
from .table import write_csv
from .weights import NETWORKS, QUALITY


class Video:
    """The frames (H, W, 3) uint8 RGB of a video file or of a folder of pictures, read one at a
    time. A picture that cannot be read is replaced by the one before it. but: a file to leave out.
    """

    def __init__(self, path: Path, limit: int | None = None, but: Path | None = None):
        self.path = path
        self.limit = limit
        self.fps = 25.0  # frames per second
        self.names = None  # of the pictures
        self.reader = None  # of a video file
        self.times: list[float] = []  # in seconds, of the frames of a file that have been read
        self.damaged: dict[str, str] = {}  # names, and why
        if path.is_dir():
            self.names = [file.name for file in list_photographs(path) if file != but][:limit]
            if not self.names:
                raise ValueError(f"{path}: no image in it, of {', '.join(IMAGES)}")
        elif path.is_file():
            self.reader = VideoReader(path)
            self.fps = self.reader.fps
        else:
            raise FileNotFoundError(f"{path}: no such video file or folder of frames")
        # Height and width; as a player shows them, which differs if the pixels are not square
        self.size = self.reader.size if self.reader else next(iter(self)).shape[:2]
        self.display_size = self.reader.display_size if self.reader else self.size

    def __iter__(self) -> Iterator[np.ndarray]:
        if self.reader:
            for number, time, image in islice(self.reader.frames(), self.limit):
                if number == len(self.times):
                    self.times.append(time)
                yield image
            return
        last = None
        for name in self.names or ():
            try:
                frame, _ = read_visible(self.path / name)
            except (OSError, ValueError) as error:
                if last is None:
                    raise
                self.damaged[name] = str(error)
                frame = last
            if last is not None and frame.shape != last.shape:
                size = f"{last.shape[1]}x{last.shape[0]}"
                raise ValueError(f"{self.path / name}: the frames before have another size, {size}")
            yield (last := frame)

    def has_frame(self, number: int) -> bool:
        """Whether the video is so long. A file that does not say is decoded up to there."""
        if self.reader is None:
            return number < len(self.names or ())
        if self.limit is not None and number >= self.limit:
            return False
        if self.reader.length is not None:
            return number < self.reader.length
        return next(self.reader.frames([number]), None) is not None


class _Backwards:
    """The first `count` frames of a `Video` that has been read before, the last one first."""

    def __init__(self, video: Video, count: int):
        self.video = video
        self.count = count

    def __iter__(self) -> Iterator[np.ndarray]:
        video = self.video
        if video.reader:
            yield from read_backwards(video.reader, self.count)
            return
        for number in reversed(range(self.count)):
            while video.names[number] in video.damaged:
                number -= 1
            yield read_visible(video.path / video.names[number])[0]


def read_points(path: Path, video: Video) -> np.ndarray:
    """Query points (N, 3) float32 (frame, x, y) from a table, or an .npy array."""
    columns = ("frame", "x", "y")
    points = load_npy(path) if path.suffix == ".npy" else read_table(path, 3, columns)
    with blame(path):
        check_points(points, *video.size)
    times = points[:, 0]
    for number in (times.min(initial=0), times.max(initial=0)):
        if number < 0 or not video.has_frame(int(number)):
            raise ValueError(f"{path}: frame {number:.0f} lies outside of the video")
    return points.astype(np.float32)


def mp4_rate(fps: float) -> float:
    """The nearest rate that OpenCV can write as mp4v. Kept for programs that import it."""
    rates = (round(fps, digits) for digits in (3, 2, 1, 0) if fps * 10**digits < 2**16)
    return next(rates, 2**16 - 1)


def draw(out: Path, video: Video, tracks: np.ndarray, visible: np.ndarray, queries) -> None:
    """Write the frames with the tracks drawn on them as a video, and six of them as a picture."""
    size = video.display_size
    stretch = np.float32(size[::-1]) / np.float32(video.size[::-1])
    drawing = Drawing(size, colours(queries[:, 2]))
    wanted = np.linspace(0, len(tracks) - 1, min(6, len(tracks))).astype(int)
    shown = {}
    with Mp4Writer(out / "tracks.mp4", size, video.fps) as writer:
        for t, frame in enumerate(tqdm(video, "draw", len(tracks), unit="frame", disable=None)):
            if size != video.size:
                frame = cv2.resize(frame, size[::-1], interpolation=cv2.INTER_CUBIC)
            picture = drawing.next(frame, tracks[t] * stretch, visible[t])
            writer.write(picture, video.times[t] if video.reader else None)
            if t in wanted:
                shown[video.names[t] if video.names else f"frame {t}"] = picture
    write_image(out / "tracks.png", sheet(shown, columns=3))


def _tell_unused(args: Namespace, device: torch.device) -> None:
    """Name the options on the command line that have no effect in this call."""
    unused = {}
    if args.points:
        unused["--grid"] = "--points gives the points"
    if args.onnx:
        fixed = ("--memory_size", "--vis_threshold", "--config")
        unused |= dict.fromkeys(fixed, "it is fixed in the ONNX file")
    if args.amp != "off" and (args.onnx or device.type != "cuda"):
        unused["--amp"] = "16-bit precision needs --checkpoint and a CUDA GPU"
    for option in (word.partition("=")[0] for word in sys.argv):
        if option in unused:
            print(f"{option} has no effect: {unused[option]}")


def main() -> None:
    parser = config.parser(__doc__, hub.table(NETWORKS))
    add = parser.add_argument
    positive = config.number(int, 1)
    add("video", type=Path, nargs="?", help="video file or folder of frames")
    add("--video", type=Path, dest="named", help="same as the positional argument")
    network = parser.add_mutually_exclusive_group()
    network.add_argument("--checkpoint", default="base", help=NAMES)
    network.add_argument("--onnx", help="an ONNX file from export.py, with its own memory size")
    add("--out", required=True, type=Path, help="output folder")
    words = "also write the results there as training data, without the uncertain ones"
    add("--labels", type=Path, metavar="FOLDER", help=words)
    add("--grid", type=positive, default=10, help="track GRID x GRID points of the first frame")
    words = "a table with the columns frame, x, y in pixels, or an (N, 3) .npy file"
    add("--points", type=Path, help=f"track these points instead: {words}")
    words = "also track each point through the frames before its query"
    add("--backward", action="store_true", help=words)
    add("--csv", action="store_true", help="also write tracks.csv: frame, point, x, y, visible")
    add("--memory_size", type=positive, default=20, help="frames that a point remembers")
    add("--max_frames", type=positive, help="use only the first MAX_FRAMES frames")
    add_model_options(parser, amp="on")
    args = parser.parse_args()
    if (args.video is None) == (args.named is None):
        parser.error("give one video file or folder of frames")

    device = dist.start(chosen=args.device)
    _tell_unused(args, device)
    table = args.out / "tracks.csv"
    inputs = {args.video or args.named: args.out / "tracks.mp4", args.points: args.csv and table}
    for given, written in inputs.items():
        if given and written and given.resolve() == written.resolve():
            raise ValueError(f"{given} would be overwritten: choose another folder for --out")
    # The picture of an earlier call may lie among the frames
    video = Video(args.video or args.named, args.max_frames, but=args.out / "tracks.png")
    labels = args.labels and args.labels / video.path.resolve().stem
    if labels and labels.exists():  # it may be the video's own folder
        raise FileExistsError(f"{labels} already exists: remove it, or choose other --labels")
    if args.points:
        queries = read_points(args.points, video)
    else:
        queries = at_frame(0, point_grid(args.grid, *video.size))[0].numpy()
    if args.backward and not queries[:, 0].any():
        print("--backward has no effect: all points start in frame 0; --points gives later ones")
    model = OnnxLBM(args.onnx) if args.onnx else open_model(args, device, args.memory_size)
    dtype = dist.autocast_dtype(args.amp, device) if device.type == "cuda" else None
    if args.refine is None:
        args.refine = args.checkpoint == "base" and not args.onnx

    def follow(frames: Iterable[np.ndarray], points: np.ndarray) -> dict[str, np.ndarray]:
        with torch.autocast(device.type, dtype, enabled=dtype is not None):
            bar = tqdm(frames, "track", unit="frame", disable=None)
            found = track(model, bar, points, args.spatial_penalty)
        if args.refine:
            found["tracks"] = baselines.refine(frames, points, found["tracks"])
        return found

    result = follow(video, queries)
    if args.backward:
        _track_backward(follow, partial(_Backwards, video), queries, result)
    tracks, visible, uncertainty = result.values()

    args.out.mkdir(parents=True, exist_ok=True)
    result |= {"queries": queries, "fps": video.fps, "pixel_center": 0.5}
    if video.reader:
        result |= {"times": np.array(video.times), "pixel_aspect": video.reader.pixel_aspect}
    else:
        result["frames"] = np.array(video.names)
    np.savez_compressed(args.out / "tracks.npz", **result)
    if args.csv:
        write_csv(table, tracks, visible, result.get("times"))
    draw(args.out, video, tracks, visible & (uncertainty < 0.5), queries)
    share = visible.sum() / max(np.isfinite(uncertainty).sum(), 1)
    print(f"{len(queries)} points tracked through {len(tracks)} frames; {share:.0%} visible")
    content = "tracks (T, N, 2) px, visible (T, N), uncertainty (T, N), queries (N, 3) frame, x, y"
    print(f"{args.out / 'tracks.npz'}: {content}")
    if args.csv:
        print(f"{table}: frame, point, x, y, visible{', time' if video.reader else ''}")
    elif table.exists():
        print(f"{table} is from an earlier call: --csv updates it")
    print(f"{args.out / 'tracks.mp4'}, {args.out / 'tracks.png'}")
    if args.labels:
        print(write_labels(labels, video, result))
    advise(args.onnx or args.checkpoint, QUALITY, NETWORKS[0], args.refine)
    if video.damaged:
        reasons = "; ".join(video.damaged.values())
        raise ValueError(f"{len(video.damaged)} frames replaced by those before them: {reasons}")


if __name__ == "__main__":
    dist.run(main)
