"""Read videos as a player shows them, and write them so that a browser plays them.

PyAV is imported only when a video is opened, and so after OpenCV: in the other order, `cv2.imshow`
hangs. The reader and the writer can be used in worker threads.

Written videos are H.264 in MP4, with square pixels and the input's timestamps. An odd width or
height is padded by a pixel; above 16,384 pixels a video is scaled down.
"""

from __future__ import annotations

import gc
import itertools
import math
import os
import re
from collections.abc import Container, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from fractions import Fraction
from itertools import chain, dropwhile
from pathlib import Path
from threading import Lock
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple

import cv2
import numpy as np

from ..errors import DiskFull, is_full
from ..system import command, is_older
from .disk import blame, tell_once
from .images import HEIF, IMAGES, REMEDY, UNREAD, VIDEOS, decode, shown_size

if TYPE_CHECKING:
    import av
    from av.container import InputContainer
    from av.filter import Graph

# FFmpeg's codes
_NARROW_GAMUTS = (0, 1, 2, 3, 4, 5, 6, 7)  # the primaries of BT.709 and BT.601, or unspecified
_HDR_TRANSFERS = (16, 18)  # PQ and HLG

_BROADCASTS = ("mpegts", "mpeg", "h264", "hevc")  # which may begin between two key frames
_TIMEOUT = 30.0  # seconds that a server may take to answer
_TICKS = 360_000  # ticks per second in written videos; a multiple of the common frame rates
_LONGEST_SIDE = 16_384  # libx264's limit, in pixels


class Frame(NamedTuple):
    number: int  # from 0
    time: float  # seconds since the first frame
    image: np.ndarray  # (H, W, 3) uint8 RGB


def read_video(path: str | Path) -> Iterator[np.ndarray]:
    """Yields the frames of a video, (H, W, 3) uint8 RGB. Non-square pixels are not stretched.

    Frames are rotated and mirrored as in a player, HDR is tone-mapped, and interlaced frames keep
    both fields. A damaged video is refused, unless it only ends early, and so is one whose shape
    changes. `path` may also be a pipe, a pattern such as `frames/%06d.png`, or a URL; an existing
    file of that name takes precedence. A server has 30 seconds to answer.

    FFmpeg does not report every piece that was cut out of a file, nor a hole in piped MPEG-TS.

    The infer.py scripts read files in the same way, and pi3's script also reads URLs. They measure
    time from the first frame. If the pixels are not square (DV, HDV, AVCHD), moge and pi3 stretch
    the frames, while lbm's coordinates refer to the stored pixels.
    """
    for frame in VideoReader(path, keep_open=True).frames():
        yield frame.image


def is_video(path: Path) -> bool:
    """Whether a file is a video rather than an image: by its suffix, or else by its header."""
    suffix = path.suffix.lower()
    if suffix in VIDEOS + IMAGES + UNREAD + HEIF:
        return suffix in VIDEOS
    return path.is_file() and shown_size(path) is None


class VideoReader:
    """A video file, rotated and mirrored as a player shows it, with HDR mapped to 8-bit BT.709.

    path: a video file. If no such file exists, it is read as a URL or as a pattern of numbered
    images, such as `%06d.png`. Numbers that are padded with spaces are not supported.
    square_pixels: stretch the frames to `display_size` if the file's pixels are not square.
    keep_open: keep the file open for the first `frames` call, for streams that open only once.

    size          (height, width) of the frames
    display_size  (height, width) with square pixels
    pixel_aspect  width over height of the file's pixels, after rotation
    fps           mean frames per second
    length        number of frames if the file has an index of them, as MP4 and MOV do; else None
    """

    def __init__(
        self, path: str | Path, square_pixels: bool = False, keep_open: bool = False
    ) -> None:
        self.path = Path(path)
        self._source = str(path)  # Path drops slashes from a URL
        self._opened = None
        if self.path.suffix.lower() in {*UNREAD, *HEIF} - {".gif"}:
            raise ValueError(f"{path}: neither a video nor a readable image: {REMEDY}")
        if self.path.suffix.lower() in (".tif", ".tiff") and self.path.is_file():
            decode(path)  # refuses a stack, of which FFmpeg reads only the first page
        with ExitStack() as stack:
            container, stream = stack.enter_context(_open(self._source))
            self.length = _indexed_length(container, stream)
            frames = _decode(container, stream)
            head = next(frames, None)  # None after an error
            first = head or next(filter(None, frames), None)
            if first is None:
                raise ValueError(f"{path}: no frame can be decoded: it may be damaged or truncated")
            # Raw streams and DV have no average frame rate
            is_raw = first.pts is None or container.format.name == "dv"
            self.fps = float((not is_raw and stream.average_rate) or stream.guessed_rate or 25)
            self._is_cut_short = self.length is not None and self.length < _shown_length(stream)
            self._may_begin_anywhere = container.format.name in _BROADCASTS
            self._first_stamp = _timestamp(stream, first)
            self.pixel_aspect = float(stream.sample_aspect_ratio or 1)
            if keep_open:
                taken = [first] if head else [None, first]
                self._opened = stack.pop_all(), stream, chain(taken, frames)
        self._orientation = is_transposed, _ = _orientation(first)

        height, width = first.height, first.width
        if is_transposed:
            height, width = width, height
            self.pixel_aspect = 1 / self.pixel_aspect
        if abs(self.pixel_aspect - 1) < 0.005:  # rounding error from a resize to even dimensions
            self.pixel_aspect = 1.0
        self.display_size = (
            max(height, round(height / self.pixel_aspect)),
            max(width, round(width * self.pixel_aspect)),
        )
        self.size = self.display_size if square_pixels else (height, width)
        if self.display_size != (height, width):
            stored = f"the stored {width} x {height}"
            shown = f"{self.display_size[1]} x {self.display_size[0]}"
            effect = f"coordinates refer to {stored}, which a player stretches to {shown}"
            if square_pixels:
                effect = f"frames are stretched from {stored} to {shown}, as in a player"
            tell_once(f"{path}: its pixels are not square: {effect}")

    def frames(self, numbers: Container[int] | None = None) -> Iterator[Frame]:
        """Yields all frames, or only those in `numbers` (such as a range).

        Skipped frames are still decoded, to keep the numbering exact, but not converted to RGB.
        Raises ValueError at a frame that follows a damaged one, as its number would be wrong.
        """
        with closing(_Converter(self.size, *self._orientation)) as convert:
            for number, (time, frame) in enumerate(self._timed()):
                if numbers is None or number in numbers:
                    with blame(self._source, f"frame {number} cannot be converted to RGB"):
                        image = convert(frame)
                    yield Frame(number, time, image)

    def seek(self, time: float) -> Iterator[np.ndarray]:
        """Yields the images from `time` seconds on, without decoding the video from its start.

        If the file has no index or wrong timestamps, this may yield the wrong frames, or none.
        """
        if self._first_stamp is None:
            return
        wanted = self._first_stamp + time
        convert = _Converter(self.size, *self._orientation)
        with (
            closing(convert),
            _open(self._source) as (container, stream),
            suppress(require_av().FFmpegError),
        ):

            def lead(frame: av.VideoFrame) -> float:
                return wanted - (_timestamp(stream, frame) or 0)

            for margin in (0, 1, 4, 16):  # seconds: MPEG-TS seeks past the required keyframe
                container.seek(round((wanted - margin) / (stream.time_base or 1)), stream=stream)
                frames = filter(None, _decode(container, stream))
                first = next(frames, None)
                if first and (first.key_frame or self.length) and lead(first) > -1e-6:
                    frames = dropwhile(lambda frame: lead(frame) > 1e-6, chain([first], frames))
                    yield from map(convert, frames)
                    return

    def count(self) -> int:
        """Returns the number of frames without decoding: `length`, or else the number of packets.

        The packet count is too high for a damaged file, or one with a packet per interlaced field.
        """
        if self.length is not None:
            return self.length
        count = 0
        with _open(self._source) as (container, stream), suppress(require_av().FFmpegError):
            for packet in container.demux(stream):
                count += packet.size > 0
        return count

    @contextmanager
    def _decoding(self) -> Iterator[tuple[av.VideoStream, Iterator[av.VideoFrame | None]]]:
        """Yields the video stream and an iterator over its decoded frames, from the first one."""
        if self._opened:
            stack, stream, frames = self._opened
            self._opened = None
            with stack:
                yield stream, frames
        else:
            with _open(self._source) as (container, stream):
                yield stream, _decode(container, stream)

    def _timed(self) -> Iterator[tuple[float, av.VideoFrame]]:
        """The decoded frames with their times, which start at 0 and always increase."""
        count = 0
        is_damaged = False
        shape = None
        time = -1 / self.fps
        origin = None  # the timestamp of time 0
        with self._decoding() as (stream, frames):
            for frame in frames:
                if frame is None:
                    is_damaged = bool(count) or not self._may_begin_anywhere
                    continue
                if is_damaged:
                    fault = f"{self._source} is damaged near frame {count}"
                    raise ValueError(f"{fault}: repair it with `{_reencoding(self._source)}`")
                shape = shape or frame.width / frame.height
                if abs(frame.width / frame.height / shape - 1) > 0.02:
                    fault = f"{self._source} changes its aspect ratio at frame {count}"
                    raise ValueError(f"{fault}: cut it there, and use each part alone")
                stamp = _timestamp(stream, frame)
                if stamp is not None and origin is not None and stamp - origin > time:
                    time = stamp - origin
                else:  # the first frame, one without a timestamp, or the clock was reset
                    time += 1 / self.fps
                    origin = origin if stamp is None else stamp - time
                count += 1
                yield time, frame
        if is_damaged or self._is_cut_short:
            tell_once(f"WARNING: {self._source} is cut short: only {count} frames could be read")


class _Converter:
    """Turns the decoded frames of one pass over a video into upright RGB images of one size. The
    colours are those that OpenCV's reader gives.
    """

    def __init__(self, size: tuple[int, int], is_transposed: bool, flips: list[int]) -> None:
        self.height, self.width = size[::-1] if is_transposed else size
        self.is_transposed = is_transposed
        self.flips = flips
        self.reformatter = require_av().video.reformatter.VideoReformatter()
        self.colour_map: Graph | None = None

    def __call__(self, frame: av.VideoFrame) -> np.ndarray:
        if frame.color_primaries not in _NARROW_GAMUTS or frame.color_trc in _HDR_TRANSFERS:
            if self.colour_map is None:  # takes some seconds
                self.colour_map = _colour_map(frame)
            self.colour_map.vpush(frame)
            frame = self.colour_map.vpull()
        image = self.reformatter.reformat(
            frame, self.width, self.height, "bgr24", interpolation="BICUBIC", threads=1
        ).to_ndarray()
        if self.is_transposed:
            image = cv2.transpose(image)
        for axis in self.flips:
            image = cv2.flip(image, axis)
        return cv2.cvtColor(image, cv2.COLOR_BGR2RGB)  # FFmpeg's rgb24 rounds 10 bits differently

    def close(self) -> None:
        """Frees the filter graph now, since it is part of a reference cycle.

        A forked process that garbage-collected the graph would wait forever for its threads.
        Disabling the threads is too slow: a 1080p frame then takes 0.2 s.
        """
        if self.colour_map is not None:
            self.colour_map = None
            gc.collect()


def _colour_map(frame: av.VideoFrame) -> Graph:
    """Builds an FFmpeg filter graph that converts HDR or wide-gamut frames to BT.709.

    PyAV 17's reformatter cannot do this conversion.
    """
    options = "flags=bicubic:in_chroma_loc=left:out_primaries=bt709"
    if frame.color_trc in _HDR_TRANSFERS:
        options += ":out_transfer=bt709"
    source = f"video_size={frame.width}x{frame.height}:pix_fmt={frame.format.name}:time_base=1"
    graph = require_av().filter.Graph()
    graph.link_nodes(
        graph.add("buffer", source),
        graph.add("scale", options),
        graph.add("format", "bgr24"),
        graph.add("buffersink"),
    ).configure()
    return graph


@contextmanager
def _open(path: str | Path) -> Iterator[tuple[InputContainer, av.VideoStream]]:
    """Yields the container and its first video stream, or raises a ValueError with the path."""
    av = require_av()
    url, options, timeout = _url(path), {}, None
    if os.path.lexists(path):
        if "%" in url and Path(path).suffix.lower() not in VIDEOS:  # PyAV warns of unused options
            options = {"pattern_type": "none"}
    elif re.match(r"[a-z][a-z0-9+]+:", str(path)):
        url, timeout = str(path), _TIMEOUT
    else:
        url = re.sub(r"(%\d*)u", r"\1d", url)  # OpenCV's patterns may have %06u for %06d
    # Before version 19, metadata that is not UTF-8 is an error by default
    lenient = {"metadata_errors": "replace"} if is_older(av.__version__, "19.0") else {}
    try:
        container = av.open(url, container_options=options, timeout=timeout, **lenient)
    except av.FFmpegError as error:
        reason = "it may be damaged or truncated"
        if isinstance(error, FileNotFoundError | PermissionError | IsADirectoryError):
            reason = error.strerror
        elif isinstance(error, av.error.ProtocolNotFoundError):
            reason = "No such file, and not a URL that FFmpeg supports"
        elif isinstance(error, av.error.ExitError):
            reason = f"no answer within {_TIMEOUT:g} seconds"
        elif timeout:  # a URL
            reason = error.strerror
        raise ValueError(f"{path}: cannot open this video: {reason}") from None
    with container:
        cover = av.stream.Disposition.attached_pic
        streams = [stream for stream in container.streams.video if not stream.disposition & cover]
        is_text = container.format.name == "tty"  # FFmpeg would render it
        if is_text or not streams or streams[0].codec_context is None:
            raise ValueError(f"{path}: no video stream: it is not a video, or it is damaged")
        # If PyAV's logging is on (importing an older torchvision enables it), closing a decoder
        # deadlocks when one of its frame threads is waiting for the GIL in order to log
        is_logging = av.logging.get_level() is not None
        streams[0].codec_context.thread_type = "SLICE" if is_logging else "AUTO"
        yield container, streams[0]


def _decode(container: InputContainer, stream: av.VideoStream) -> Iterator[av.VideoFrame | None]:
    """Yields the frames of `stream`, and a None for each part that cannot be decoded."""
    failure = require_av().FFmpegError
    packets = _packets(container, stream)
    index = stream.index_entries if container.format.name == "avi" else []
    for number in itertools.count():
        try:
            packet, follows_hole = next(packets, (None, False))  # None flushes the decoder
        except failure:
            packet, follows_hole = None, True
        if follows_hole:
            yield None
        if (
            packet
            and number < len(index)
            and (packet.pos or 0) > index[number].pos + index[number].size + 8
        ):
            yield None  # the demuxer has skipped a chunk
        is_corrupt = packet is not None and packet.is_corrupt
        if (
            packet
            and is_corrupt
            and (packet.pos or 0) + packet.size >= (container.size or math.inf)
        ):
            yield from _decoded(stream, None)  # the file ends within this packet
            yield None
            return
        yield from _decoded(stream, packet)
        if packet is None:
            return


def _packets(container: InputContainer, stream: av.VideoStream) -> Iterator[tuple[av.Packet, bool]]:
    """Yields each packet of `stream`, and whether frames were lost before it.

    They were if the time jumps where the demuxer has skipped bytes, which it does without a word.
    A pause, or joined segments, make only the time jump.
    """
    is_dense = container.format.name in ("matroska,webm", "flv")  # packets follow one another
    before = None
    end = None  # of the last packet of any stream
    since_skip = math.inf  # in packets: with B-frames, the time jumps a few packets later
    for packet in container.demux() if is_dense else container.demux(stream):
        if not packet.size:
            continue
        start = max(packet.pos or 0, end or 0)  # laced packets share one position
        since_skip = 0 if start - (end or start) > 1024 else since_skip
        end = start + packet.size + sum(it.data_size for it in packet.iter_sidedata())
        if packet.stream.index != stream.index:
            continue
        is_lost = False
        if before and (packet.dts or 0) - (before.dts or 0) > 1.5 * (before.duration or 0):
            is_lost = since_skip < 4 if is_dense else _is_out_of_sync(container, before, packet)
        yield packet, is_lost
        before = packet if packet.pos is not None and packet.dts is not None else before
        since_skip += 1


def _is_out_of_sync(container: InputContainer, before: av.Packet, packet: av.Packet) -> bool:
    """Whether an MPEG-TS file has bytes between two packets that belong to none."""
    path = container.name.removeprefix("file:")
    if container.format.name != "mpegts" or not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        file.seek(before.pos or 0)
        between = file.read(max(0, (packet.pos or 0) - (before.pos or 0)))
    # Its own packets begin with "G". Blu-ray's have four bytes before that, and others 16 after
    forms = (0, 188), (4, 192), (0, 192), (0, 204)
    return all(between[first::size].strip(b"G") for first, size in forms)


def _decoded(stream: av.VideoStream, packet: av.Packet | None) -> list[av.VideoFrame | None]:
    try:
        return [None if frame.is_corrupt else frame for frame in stream.decode(packet)]
    except require_av().FFmpegError:
        return [None]


def _timestamp(stream: av.VideoStream, frame: av.VideoFrame) -> float | None:
    """Returns a frame's timestamp in seconds. For AVI, which has no PTS, this is the DTS."""
    ticks = frame.dts if stream.container.format.name == "avi" else frame.pts
    return None if ticks is None else float(ticks * (stream.time_base or 0))


def _indexed_length(container: InputContainer, stream: av.VideoStream) -> int | None:
    """Counts the frames in the index of an MP4 or MOV file; returns None if there is no index.

    Excludes frames that the edit list hides or that lie beyond the end of the file.
    """
    if "mp4" not in container.format.name or not stream.frames:  # fragments have no common index
        return None
    size = container.size or 0
    if size <= 0:  # a pipe, or a server that does not report the size
        return None
    entries = stream.index_entries
    return sum(not entry.is_discard and entry.pos + entry.size <= size for entry in entries)


def _shown_length(stream: av.VideoStream) -> int:
    return sum(not entry.is_discard for entry in stream.index_entries)


def _reencoding(path: str) -> str:
    return command("ffmpeg", "-i", Path(path), "-fps_mode", "cfr", "repaired.mp4")


def _orientation(frame: av.VideoFrame) -> tuple[bool, list[int]]:
    """Returns how to orient `frame` for display: (whether to transpose, axes to flip afterwards).

    Both come from the frame's display matrix.
    """
    matrix = frame.side_data.get("DISPLAYMATRIX")
    if matrix is None:
        return False, []
    a, b, _, c, d = np.frombuffer(bytes(matrix), np.int32)[:5].tolist()  # x, y -> ax + cy, bx + dy
    is_transposed = abs(b) > abs(a)
    signs = (b, c) if is_transposed else (d, a)
    return is_transposed, [axis for axis, sign in enumerate(signs) if sign < 0]


class Mp4Writer:
    """Writes an MP4 video: H.264 in yuv420p, with the index at the front. Use it with `with`.

    size: (height, width) of the images. An odd side is padded by repeating its last pixel, and
    images with a side above 16,384 pixels are scaled down. If the file cannot be written
    completely, it is removed and OSError is raised.
    """

    def __init__(self, path: str | Path, size: tuple[int, int], fps: float) -> None:
        self.path = Path(path)
        self._interval = max(1, round(_TICKS / fps))
        self._ticks: int | None = None  # timestamp of the last frame
        self._is_open = True
        self._lock = Lock()  # FFmpeg crashes if one thread closes the file while another encodes
        factor = min(1, _LONGEST_SIDE / max(size))
        self._size = height, width = [max(1, round(side * factor)) for side in size]
        if factor < 1:
            print(f"{path}: scaled down to {width} x {height} pixels, the H.264 encoder's limit")

        self._container = require_av().open(_url(self.path), "w", "mp4", {"movflags": "+faststart"})
        rate = Fraction(fps).limit_denominator(1001) or 1
        options = {"preset": "ultrafast", "crf": "20"}
        self._stream = stream = self._container.add_stream("libx264", rate, options)
        codec = stream.codec_context
        codec.height = 2 * math.ceil(height / 2)
        codec.width = 2 * math.ceil(width / 2)
        codec.pix_fmt = "yuv420p"
        stream.time_base = codec.time_base = Fraction(1, _TICKS)
        # Limited-range BT.601, as OpenCV's conversion produces (3 ms at 1080p; FFmpeg's takes 7)
        codec.colorspace = 6
        codec.color_range = 1
        codec.color_primaries = 1  # BT.709
        codec.color_trc = 13  # sRGB

    def write(self, image: np.ndarray, time: float | None = None) -> None:
        """Add an image (H, W, 3) uint8 RGB at `time` seconds; by default 1 / fps after the last."""
        height, width = self._size
        if image.shape[:2] != (height, width):
            image = cv2.resize(image, (width, height), interpolation=cv2.INTER_AREA)
        if height % 2 or width % 2:
            image = cv2.copyMakeBorder(image, 0, height % 2, 0, width % 2, cv2.BORDER_REPLICATE)
        planes = cv2.cvtColor(image, cv2.COLOR_RGB2YUV_I420)
        frame = require_av().VideoFrame.from_ndarray(planes, "yuv420p")
        if self._ticks is None:
            self._ticks = round((time or 0) * _TICKS)
        elif time is None:
            self._ticks += self._interval
        else:
            self._ticks = max(self._ticks + 1, round(time * _TICKS))
        frame.pts = self._ticks
        with self._lock, self._reporting():
            if not self._is_open:
                raise ValueError(f"{self.path} is closed")
            self._encode(frame)

    def __enter__(self) -> Mp4Writer:
        return self

    def __exit__(self, *_: object) -> None:
        """Finish the file. After an error in the block, it holds the frames written until then."""
        with self._lock, self._reporting():
            if self._is_open:
                self._is_open = False
                self._encode(None)
                self._container.close()

    def _encode(self, frame: av.VideoFrame | None) -> None:
        for packet in self._stream.encode(frame):
            packet.duration = self._interval  # matters only for the last frame
            self._container.mux(packet)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        """Re-raises FFmpeg errors as an OSError with the path, and deletes the unplayable file."""
        try:
            yield
        except require_av().FFmpegError as error:
            self._is_open = False
            with suppress(require_av().FFmpegError):
                self._container.close()
            with suppress(OSError):
                self.path.unlink()
            reason = f"{error.strerror}: free some space, or choose another folder"
            kind = DiskFull if is_full(error) else OSError
            raise kind(f"{self.path}: cannot write this video: {reason}") from None


def _url(path: str | Path) -> str:
    """Prefixes `file:`, so that FFmpeg does not take the text before a colon for a protocol."""
    return f"file:{path}"


def require_av(instead: str = "") -> ModuleType:
    """Imports PyAV. instead: another remedy for the error, if it is missing."""
    try:
        import av
    except ModuleNotFoundError:
        raise ValueError(f"videos need PyAV: {instead}pip install -r requirements.txt") from None
    if is_older(av.__version__, "17.1"):
        raise ValueError(f"videos need PyAV 17.1 or newer, found {av.__version__}: upgrade `av`")
    return av
