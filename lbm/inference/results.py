"""The files that infer.py writes."""

from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import cv2
import numpy as np
from torch import Tensor

from common.draw import sheet
from common.errors import in_one_line, plural
from common.files.disk import blame, exists
from common.files.images import write_image
from common.files.outputs import InTheWay, Item, Outputs, content_of, unstaged
from common.files.video import Mp4Writer
from common.scope import ahead, in_threads
from common.tools.inference import progress

from ..draw import Drawing, colours
from .csv_tracks import write_csv
from .pseudo_labels import write_labels
from .video import Video

_SHOWN = 6  # frames in tracks.png
_UNSURE = 0.5  # points with at least this uncertainty are drawn as hidden
_COMMAND = "lbm/infer.py"
_TRACKS = Item("tracks")
_UNFINISHED = Item("unfinished", ["tracks_unfinished.npz"])  # avoids replacing tracks.npz

_Tracked = tuple[np.ndarray, np.ndarray, np.ndarray]  # a frame, points (N, 2), visibility (N,)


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
        self.args = args
        self.video = video
        self.queries = queries
        inputs = [*video.files(), args.points, args.onnx, args.config]
        self.outputs = Outputs(args.out, _COMMAND, inputs, args.overwrite)
        files = ["tracks.npz", "tracks.png"]
        files += ["tracks.mp4"] * (not args.no_video) + ["tracks.csv"] * args.csv
        self.item = _TRACKS._replace(files=files)
        self.outputs.check([self.item, _UNFINISHED])
        self._staging = ExitStack()  # stays open from `draw_tracked` to `write`
        self.is_drawn = False  # set by `draw_tracked`
        if args.labels:
            self.labels = Outputs(args.labels, _COMMAND, inputs, args.overwrite, "--labels")
            self.clip = _labels_item(video)
            self.labels.check([self.clip])

        rows = np.maximum(video.length - queries[:, 0], 0).sum(dtype=float)
        table = 22 * rows * args.csv  # a CSV row has at least 22 bytes; other files are compressed
        self.outputs.check_space([self.item], table, "omit --csv")
        if args.no_video:  # cache the preview frames, so that the video is not read again
            video.kept = dict.fromkeys(_shown(video.length))

    def draw_tracked(self, tracked: Iterable[tuple[np.ndarray, dict[str, Tensor]]]) -> None:
        """Writes tracks.mp4 and tracks.png during tracking, from the output of `track_frames`."""

        def fetch(step: tuple[int, tuple[np.ndarray, dict[str, Tensor]]]) -> _Tracked:
            t, (frame, out) = step  # only this thread waits for the GPU
            found = {name: value[0].cpu().float().numpy() for name, value in out.items()}
            started = (self.queries[:, 0] <= t) & np.isfinite(found["points"]).all(-1)
            points = np.where(started[:, None], found["points"], np.nan)
            is_sure = (found["visible"] > 0) & (found["uncertainty"] < _UNSURE)
            return frame, points, started & is_sure

        with ExitStack() as stack:
            self._stage = stack.enter_context(self.outputs.staging(self.item))
            frames = in_threads(fetch, enumerate(tracked))
            _draw_all(self._stage, self.video, frames, self.video.length, self.queries)
            self._staging = stack.pop_all()
        self.is_drawn = True

    def write(self, found: dict[str, np.ndarray]) -> None:
        """Writes all requested files. `found` is the result of `track`."""
        tracks, visible, uncertainty = found.values()
        total = max(np.isfinite(uncertainty).sum(), 1)
        share, sure = visible.sum() / total, (visible & (uncertainty < _UNSURE)).sum() / total
        points = plural(len(self.queries), "point")
        print(f"{points} tracked through {plural(len(tracks), 'frame')}; {share:.0%} visible")
        print(f"the preview draws {sure:.0%} as dots, and hidden or uncertain points as rings")
        try:
            with self._staging as stack:
                if not self.is_drawn:
                    self._stage = stack.enter_context(self.outputs.staging(self.item))
                self._refuse_new_damage()
                lines = self._write_files(self._stage, found)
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
            write_csv(out / "tracks.csv", tracks, visible, times)
            columns = "frame, point, x, y, visible" + (", time" if video.reader else "")
            lines.append(f"{out / 'tracks.csv'}: {columns}")
        is_sure = visible & (uncertainty < _UNSURE)
        if args.no_video:
            _draw_kept(out, video, tracks, is_sure, self.queries)
        elif not self.is_drawn:
            draw(out, video, tracks, is_sure, self.queries)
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


def draw(
    out: Path, video: Video, tracks: np.ndarray, visible: np.ndarray, queries: np.ndarray
) -> None:
    """Draws the tracks on the frames. Writes all frames to tracks.mp4, and six to tracks.png."""
    frames = zip(ahead(video), tracks, visible, strict=False)
    _draw_all(out, video, progress(frames, "draw", len(tracks), "frame"), len(tracks), queries)


def _draw_all(
    out: Path, video: Video, frames: Iterable[_Tracked], length: int, queries: np.ndarray
) -> None:
    """Writes tracks.mp4 and tracks.png from `frames`, which yields (image, points, visibility).

    length: the approximate number of frames. One thread draws, and another encodes.
    """
    drawing = Drawing(video.display_size, colours(queries[:, 2]))
    wanted = _shown(length)

    def encode(frame: tuple[int, np.ndarray]) -> tuple[int, np.ndarray]:
        t, image = frame
        writer.write(image, video.times[t] if video.reader else None)
        return frame

    with (
        Mp4Writer(out / "tracks.mp4", video.display_size, video.fps) as writer,
        closing(in_threads(lambda frame: _draw_frame(drawing, video, *frame), frames)) as drawn,
        closing(in_threads(encode, enumerate(drawn))) as encoded,
    ):
        shown = {_title(video, t): image for t, image in encoded if t in wanted}
    write_image(out / "tracks.png", sheet(shown, columns=3))


def _draw_kept(
    out: Path, video: Video, tracks: np.ndarray, visible: np.ndarray, queries: np.ndarray
) -> None:
    """Writes tracks.png from the frames cached in `video.kept`, without trails."""
    shown = {}
    for t, frame in video.kept.items():
        if frame is not None:
            drawing = Drawing(video.display_size, colours(queries[:, 2]))
            shown[_title(video, t)] = _draw_frame(drawing, video, frame, tracks[t], visible[t])
    write_image(out / "tracks.png", sheet(shown, columns=3))


def _draw_frame(
    drawing: Drawing, video: Video, frame: np.ndarray, tracks: np.ndarray, visible: np.ndarray
) -> np.ndarray:
    """Returns `frame` at the video's display size, with the tracked points drawn on it."""
    size = video.display_size
    if size != video.size:
        frame = cv2.resize(frame, size[::-1], interpolation=cv2.INTER_CUBIC)
    stretch = np.divide(size, video.size, dtype=np.float32)[::-1]
    return drawing.next(frame, tracks * stretch, visible)


def _shown(length: int) -> list[int]:
    return np.linspace(0, length - 1, min(_SHOWN, length)).astype(int).tolist()


def _title(video: Video, number: int) -> str:
    return video.names[number] if video.names else f"frame {number}"


def _labels_item(video: Video) -> Item:
    name = video.path.resolve().stem
    frames = [f"{name}/frames/{number:06d}.jpg" for number in range(video.length)]
    content = content_of(*video.files())
    return Item(name, [f"{name}/tracks.npz", *frames], source=video.path, content=content)
