"""The frames of a video file."""

from collections.abc import Iterator
from pathlib import Path

import cv2
import numpy as np

from .disk import tell_once
from .images import HEIF, REMEDY, UNREAD


def read_video(path: str | Path) -> Iterator[np.ndarray]:
    """The frames of a video, (H, W, 3) uint8 RGB. Tells where many of them cannot be read."""
    if Path(path).suffix.lower() in {*UNREAD, *HEIF} - {".gif"}:
        raise ValueError(f"{path}: no video, and not a readable image: {REMEDY}")
    video = cv2.VideoCapture(str(path))
    announced = int(video.get(cv2.CAP_PROP_FRAME_COUNT))
    found, frame = video.read()
    if not found:
        raise ValueError(f"{path}: OpenCV cannot open this video: it may be damaged or cut short")
    count = 0
    while found:
        count += 1
        yield cv2.cvtColor(frame, cv2.COLOR_BGR2RGB)
        found, frame = video.read()
    if count >= min(announced - 3, 0.98 * announced):  # a few missing at the end are usual
        return
    goes_on = any(video.grab() for _ in range(min(announced - count, 1000)))
    if goes_on or is_cut_short(path):
        tell_once(f"WARNING: {path}: {count} of {announced} frames could be read: it is damaged")
    else:
        usual = "as is usual after trimming, with a variable frame rate, or with longer audio"
        tell_once(f"{path}: {count} frames, while its header suggests {announced}, {usual}")


def is_cut_short(path: str | Path) -> bool:
    """Whether a file of AVI, Matroska or MP4 ends before the end that it announces."""
    size = Path(path).stat().st_size
    with open(path, "rb") as file:
        start = file.read(256)
        if start.startswith(b"RIFF"):
            return 8 + int.from_bytes(start[4:8], "little") > size
        if start.startswith(b"\x1a\x45\xdf\xa3"):
            place = start.find(b"\x18\x53\x80\x67") + 4  # the segment, and then its length
            count = 9 - start[place].bit_length()  # bytes, of which 7 bits each count
            unknown = 2 ** (7 * count) - 1
            length = int.from_bytes(start[place : place + count], "big") & unknown
            return length != unknown and place + count + length > size
        if start[4:8] != b"ftyp":
            return False
        place = 0
        while place < size:  # from box to box
            file.seek(place)
            header = file.read(16)
            length = int.from_bytes(header[:4], "big")
            if length == 1:
                length = int.from_bytes(header[8:], "big")
            place += length or size - place
        return place > size
