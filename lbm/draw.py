"""Pictures of tracks."""

import cv2
import numpy as np

from common.draw import contact_sheet, with_captions, with_title

BITS = 4  # OpenCV takes fixed-point places
CHECK_LEGEND = [
    "Ground-truth tracks, up to 100 per clip. Colours only tell the points apart.",
    "Dot: visible. Ring: occluded. Line: the path in the preceding frames.",
    "A point should stay on the same spot of its surface.",
]


def colours(heights: np.ndarray) -> np.ndarray:
    """(N, 3) uint8 RGB, a hue for each point by the height (N,) at which it is first seen."""
    rank = np.nan_to_num(heights).argsort().argsort()
    # 230 of 256 hues: the ends of the circle stay apart
    hue = (rank * 230 / max(len(rank), 1)).astype(np.uint8)
    hsv = np.stack([hue, np.full_like(hue, 210), np.full_like(hue, 255)], axis=-1)
    return cv2.cvtColor(hsv[None], cv2.COLOR_HSV2RGB_FULL)[0] if len(rank) else hsv


class Drawing:
    """Draws points as dots, hidden ones as rings, with fading trails. paint: (N, 3) uint8 RGB."""

    def __init__(self, size: tuple[int, int], paint: np.ndarray, trail: int = 12):
        self.size = size
        self.paint = paint.tolist()
        self.trail = trail
        self.unit = max(1.0, min(size) / 256)  # line width: pictures of any size look alike
        self.layer = np.zeros((*size, 3), np.uint8)
        self.opacity = np.zeros(size, np.float32)
        self.drawn = np.zeros(0, np.intp)  # flat indices of the pixels whose opacity is not 0
        self.before = None  # places and visibility in the last frame

    def next(self, frame: np.ndarray, tracks: np.ndarray, visible: np.ndarray) -> np.ndarray:
        """The next frame with its points: tracks (N, 2) in pixels, NaN for none, visible (N,)."""
        height, width = self.size
        unit, layer, paint = self.unit, self.layer, self.paint
        # OpenCV's pixel centres are whole numbers
        places = np.clip(np.nan_to_num(tracks) - 0.5, -width - height, 2 * (width + height))
        places = np.rint(places * 2**BITS).astype(int).tolist()
        known = np.isfinite(tracks).all(-1)
        visible = np.asarray(visible, bool) & known

        fresh = np.zeros(self.size, np.uint8)
        if self.before is not None:
            last, seen = self.before
            for n in np.flatnonzero(visible & seen):
                thick, thin = round(unit) + 2, round(unit)
                cv2.line(layer, last[n], places[n], paint[n], thick, cv2.LINE_8, BITS)
                cv2.line(fresh, last[n], places[n], 255, thin, cv2.LINE_AA, BITS)
        self.before = places, visible
        image = frame.copy()
        self._blend_trails(image, fresh)

        for n in np.flatnonzero(known):
            place, radius = places[n], round(1.6 * unit * 2**BITS)
            if visible[n]:  # with a dark rim
                cv2.circle(image, place, radius + 2**BITS // 2, (0, 0, 0), -1, cv2.LINE_AA, BITS)
            width = -1 if visible[n] else 1
            cv2.circle(image, place, radius, paint[n], width, cv2.LINE_AA, BITS)
        return image

    def _blend_trails(self, image: np.ndarray, fresh: np.ndarray) -> None:
        """Fade the trails, add new lines (H, W) uint8, and draw all on an image. Only their pixels
        are touched: passes over the whole of a 1080p image took 60 ms.
        """
        opacity = self.opacity.reshape(-1)
        new = np.flatnonzero(fresh != 0)
        drawn = np.concatenate([self.drawn, new[opacity[new] == 0]])
        now = opacity[drawn] * 0.1 ** (1 / self.trail)
        now = np.maximum(now, fresh.reshape(-1)[drawn] / np.float32(255))
        shows = now > 1 / 512  # less changes no pixel
        opacity[drawn] = now * shows
        self.drawn, now = drawn[shows], now[shows]

        pixels = image.reshape(-1, 3)
        under = pixels.take(self.drawn, 0).astype(np.float32)
        over = under + (self.layer.reshape(-1, 3).take(self.drawn, 0) - under) * now[:, None]
        pixels[self.drawn] = np.rint(over).astype(np.uint8)


def draw_tracks(
    frames: np.ndarray, tracks: np.ndarray, visible: np.ndarray, trail: int = 12
) -> np.ndarray:
    """`Drawing` of a clip: frames (T, H, W, 3), tracks (T, N, 2), visible (T, N) -> new frames."""
    first = np.asarray(visible, bool).argmax(axis=0)  # (N,)
    drawing = Drawing(frames.shape[1:3], colours(tracks[first, np.arange(len(first)), 1]), trail)
    frames = frames[..., :3]
    return np.stack([drawing.next(*now) for now in zip(frames, tracks, visible, strict=True)])


def held_out_row(sample: dict, points: np.ndarray, visible: np.ndarray) -> list[np.ndarray]:
    """Middle and end of a validation video, with the true tracks and with those found."""
    frames = sample["video"]
    true = draw_tracks(frames, sample["tracks"], sample["visible"])
    found = draw_tracks(frames, points, visible)
    middle = len(frames) // 2
    return [true[middle], true[-1], found[middle], found[-1]]


def draw_batch(batch: dict, out: dict) -> np.ndarray:
    """Frames of the first clip, with its true tracks above and with the predicted ones below."""
    frames = batch["video"][0].numpy()
    valid = batch["valid"][0]
    position = out["points"][0].detach().float().cpu()
    seen = out["visibility"][0].detach().cpu() > 0
    some = slice(None, None, max(1, len(frames) // 4))
    truth = batch["tracks"][0], batch["visible"][0]
    rows = []
    for name, (tracks, visible) in {"ground truth": truth, "predicted": (position, seen)}.items():
        drawn = draw_tracks(frames, tracks[:, valid].numpy(), visible[:, valid].numpy())
        captions = [f"{name}\nframe {number}" for number in range(len(frames))[some]]
        row = contact_sheet([*drawn[some]], len(captions), height=max(192, drawn.shape[1]))
        rows.append(with_captions(row, captions))
    return with_title(np.concatenate(rows), batch.get("path", [""])[0])
