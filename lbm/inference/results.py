"""The files that infer.py writes."""

import csv
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path

import cv2
import numpy as np

from common.draw import sheet
from common.errors import in_one_line, plural
from common.files.disk import blame, exists
from common.files.images import write_image
from common.files.outputs import InTheWay, Item, Outputs, content_of, unstaged
from common.files.video import Mp4Writer, require_av
from common.scope import ahead, in_threads
from common.tools.inference import progress

from ..draw import Drawing, colours
from .video import Video

_SHOWN = 6  # frames in tracks.png
_UNSURE = 0.5  # uncertainty from which a point is drawn as hidden, and is no pseudo-label
_COMMAND = "lbm/infer.py"
_TRACKS = Item("tracks")
_UNFINISHED = Item("unfinished", ["tracks_unfinished.npz"])  # avoids replacing tracks.npz


@contextmanager
def naming_earlier(out: Path) -> Iterator[None]:
    """Adds to an error in the block that `out` still has the results of an earlier run, if so."""
    path = out / "tracks.npz"
    version = lambda: path.stat().st_mtime_ns if exists(path) else None
    before = version()
    try:
        yield
    except (OSError, ValueError) as error:
        if len(error.args) == 1 and not isinstance(error, InTheWay) and version() == before:
            error.args = (Outputs(out, _COMMAND).with_earlier(_TRACKS, str(error)),)
        raise


class Results:
    """Writes the output files in --out and --labels.

    The constructor raises if it would overwrite files that infer.py did not write, or if the disk
    is too full.
    """

    def __init__(self, args: Namespace, video: Video, queries: np.ndarray) -> None:
        if not args.no_video:
            require_av("pass --no_video, or ")
        self.args = args
        self.video = video
        self.queries = queries
        inputs = [*video.files(), args.points, args.onnx, args.config]
        self.outputs = Outputs(args.out, _COMMAND, inputs, args.overwrite)
        files = ["tracks.npz", "tracks.png"]
        files += ["tracks.mp4"] * (not args.no_video) + ["tracks.csv"] * args.csv
        self.item = _TRACKS._replace(files=files)
        self.outputs.check([self.item, _UNFINISHED])
        if args.labels:
            self.labels = Outputs(args.labels, _COMMAND, inputs, args.overwrite, "--labels")
            self.clip = _labels_item(video)
            self.labels.check([self.clip])

        rows = np.maximum(video.length - queries[:, 0], 0).sum(dtype=float)
        table = 22 * rows * args.csv  # a CSV row has at least 22 bytes; other files are compressed
        self.outputs.check_space([self.item], table, "omit --csv")

    def write(self, found: dict[str, np.ndarray]) -> None:
        """Writes all requested files. `found` is the result of `track`."""
        tracks, visible, uncertainty = found.values()
        share = visible.sum() / max(np.isfinite(uncertainty).sum(), 1)
        points = plural(len(self.queries), "point")
        print(f"{points} tracked through {plural(len(tracks), 'frame')}; {share:.0%} visible")
        try:
            self._refuse_new_damage()
            with self.outputs.staging(self.item) as stage:
                lines = self._write_files(stage, found)
        except BaseException:
            self._rescue(found)
            raise
        self.outputs.remove(_UNFINISHED)
        print(unstaged("\n".join(lines)))

    def write_unfinished(self, found: dict[str, np.ndarray], has_failed: bool = False) -> None:
        """Saves the tracks of the frames that were processed before an interruption.

        has_failed: whether the tracks contain NaN. If so, an existing tracks.npz is never replaced,
        even if it is unfinished.
        """
        count = len(found["tracks"])
        if count:
            print(f"stopped after {count} of {self.video.length} frames: saving their tracks")
            self._rescue(found | {"unfinished": np.array(True)}, has_failed)

    def _rescue(self, found: dict[str, np.ndarray], has_failed: bool = False) -> None:
        """Saves only the tracks, after an error or interruption.

        If tracks.npz holds a finished result, they go to tracks_unfinished.npz instead.
        """
        item = self.item if self._finished_frames() is None else _UNFINISHED
        if has_failed and (self.args.out / "tracks.npz").exists():
            item = _UNFINISHED
        with self.outputs.staging(item) as stage:
            line = self._write_arrays(stage / item.files[0], found)
        print(unstaged(line), flush=True)

    def _finished_frames(self) -> set[str] | None:
        """Returns the names of the undamaged images listed in the existing tracks.npz.

        Returns None if that file is missing, unreadable or unfinished.
        """
        path = self.args.out / "tracks.npz"
        with suppress(OSError, ValueError), blame(path), np.load(path) as arrays:
            if "unfinished" not in arrays:
                return set(arrays.get("frames", ())) - set(arrays.get("damaged", ()))
        return None

    def _refuse_new_damage(self) -> None:
        tracked = self._finished_frames() or ()
        faults = [fault for name, fault in self.video.damaged.items() if name in tracked]
        if faults and not self.args.overwrite:
            remedy = "repair it, or pass --overwrite to use the previous frame instead"
            raise ValueError(f"{in_one_line(faults)}: {remedy}")

    def _write_files(self, out: Path, found: dict[str, np.ndarray]) -> list[str]:
        """Writes the result files to `out`, and the pseudo-labels if asked. Returns log lines."""
        args, video = self.args, self.video
        tracks, visible, uncertainty = found.values()
        lines = [self._write_arrays(out / "tracks.npz", found)]
        if args.csv:
            times = np.array(video.times[: len(tracks)]) if video.reader else None
            _write_csv(out / "tracks.csv", tracks, visible, times)
            columns = "frame, point, x, y, visible" + (", time" if video.reader else "")
            lines.append(f"{out / 'tracks.csv'}: {columns}")
        _draw(out, video, tracks, visible & (uncertainty < _UNSURE), self.queries, args.no_video)
        image = out / "tracks.png"
        lines.append(str(image) if args.no_video else f"{out / 'tracks.mp4'}, {image}")
        if args.labels:
            with self.labels.staging(self.clip) as stage:
                frames = progress(ahead(video), "labels", len(tracks), "frame")
                lines.append(write_labels(stage / self.clip.name, frames, found))
        return lines

    def _write_arrays(self, path: Path, found: dict[str, np.ndarray]) -> str:
        video, count = self.video, len(found["tracks"])
        arrays: dict = found | {"queries": self.queries, "fps": video.fps, "pixel_center": 0.5}
        if video.reader:
            arrays["times"] = np.array(video.times[:count])
            arrays["pixel_aspect"] = video.reader.pixel_aspect
        else:
            arrays["frames"] = np.array(video.names)[:count]
        if video.damaged:
            arrays["damaged"] = np.array(list(video.damaged))
        np.savez_compressed(path, **arrays)
        content = "visible (T, N), uncertainty (T, N), queries (N, 3) frame, x, y"
        return f"{path}: tracks (T, N, 2) px, {content}"


def _write_csv(
    path: Path, tracks: np.ndarray, visible: np.ndarray, times: np.ndarray | None
) -> None:
    """Writes one row per frame and point, both indexed from 0.

    tracks: (T, N, 2) in pixels. Untracked points are NaN and get no row.
    visible: (T, N) bool, written as 1 or 0.
    times: (T,) in seconds, written as an extra last column.
    """
    with open(path, "w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(["frame", "point", "x", "y", "visible"] + ["time"] * (times is not None))
        for frame, positions in enumerate(progress(tracks, path.name, len(tracks), "frame")):
            time = [] if times is None else [f"{times[frame]:.6f}"]
            points = np.flatnonzero(np.isfinite(positions).all(-1))
            columns = points.tolist(), positions[points].tolist(), visible[frame, points].tolist()
            for point, (x, y), is_visible in zip(*columns, strict=True):
                table.writerow([frame, point, f"{x:.4f}", f"{y:.4f}", int(is_visible), *time])


def write_labels(folder: Path, frames: Iterable[np.ndarray], result: dict[str, np.ndarray]) -> str:
    """Writes frames and tracks in the input format of `tools/data.py convert`. Returns a log line.

    `result` is the output of `track`. A point that is predicted visible but uncertain is
    labelled unknown in that frame.
    """
    names = []
    for number, frame in enumerate(frames):
        names.append(f"{number:06d}.jpg")
        write_image(folder / "frames" / names[-1], frame)
    started = np.isfinite(result["uncertainty"])
    unsure = result["visible"] & (result["uncertainty"] > _UNSURE)
    np.savez_compressed(
        folder / "tracks.npz",
        frames=np.array(names),
        tracks=result["tracks"] - np.float32(0.5),  # the network's first pixel centre is at 0.5
        visible=result["visible"] & ~unsure,
        known=started & ~unsure,
        pixel_center=0.0,
    )
    return f"{folder}: pseudo-labels, {unsure.sum() / started.sum():.0%} dropped as uncertain"


def _draw(
    out: Path,
    video: Video,
    tracks: np.ndarray,
    visible: np.ndarray,
    queries: np.ndarray,
    no_video: bool,
) -> None:
    """Draws the tracks on all frames for tracks.mp4, and puts six of them into tracks.png.

    no_video: draw only those six, without trails.
    """
    size = video.display_size
    stretch = np.divide(size, video.size, dtype=np.float32)[::-1]
    drawing = Drawing(size, colours(queries[:, 2]))
    wanted = np.linspace(0, len(tracks) - 1, min(_SHOWN, len(tracks))).astype(int)

    def draw(numbered: tuple[int, np.ndarray]) -> tuple[int, np.ndarray]:
        t, frame = numbered
        if size != video.size:
            frame = cv2.resize(frame, size[::-1], interpolation=cv2.INTER_CUBIC)
        if no_video:
            drawing.before = None
        return t, drawing.next(frame, tracks[t] * stretch, visible[t])

    images = progress(ahead(video), "draw", len(tracks), "frame")
    numbered = zip(images, range(len(tracks)), strict=False)
    frames = ((t, frame) for frame, t in numbered if not no_video or t in wanted)
    shown = {}
    mp4 = nullcontext() if no_video else Mp4Writer(out / "tracks.mp4", size, video.fps)
    with mp4 as writer, closing(in_threads(draw, frames)) as drawn:
        for t, image in drawn:  # this thread encodes, while another draws
            if writer:
                writer.write(image, video.times[t] if video.reader else None)
            if t in wanted:
                shown[video.names[t] if video.names else f"frame {t}"] = image
    write_image(out / "tracks.png", sheet(shown, columns=3))


def _labels_item(video: Video) -> Item:
    name = video.path.resolve().stem
    frames = [f"{name}/frames/{number:06d}.jpg" for number in range(video.length)]
    content = content_of(*video.files())
    return Item(name, [f"{name}/tracks.npz", *frames], source=video.path, content=content)
