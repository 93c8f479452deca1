"""Videos for tests, made with PyAV."""

from fractions import Fraction

import av
import cv2
import numpy as np


def make_video(
    path, images, fps=25, *, codec="libx264", times=None, options=None, muxer=None, **settings
):
    """Encode images (H, W, 3) uint8 RGB, and return the path. times: of each, in seconds. options:
    of the codec. muxer: those of the container. settings: attributes of the stream, or its
    `matrix` (a, b, c, d), which moves the pixel (x, y) to (ax + cy, bx + dy).
    """
    rate = Fraction(fps)
    with av.open(f"file:{path}", "w", options=muxer) as container:
        stream = container.add_stream(codec, rate, options)
        stream.codec_context.height, stream.codec_context.width = images[0].shape[:2]
        stream.codec_context.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
        stream.codec_context.thread_count = 1
        if times is not None:
            stream.time_base = stream.codec_context.time_base = Fraction(1, 1000)
        if "matrix" in settings:
            a, b, c, d = (value * 2**16 for value in settings.pop("matrix"))
            stream.set_display_matrix([a, b, 0, c, d, 0, 0, 0, 2**30])
        for name, value in settings.items():
            setattr(stream.codec_context, name, value)
        for number, image in enumerate(images):
            frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(image), "rgb24")
            frame.pts = number if times is None else round(1000 * times[number])
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def moving(count, height=48, width=64):
    """Smooth images that differ from each other, and from their rotations and mirror images."""
    coarse = np.random.default_rng(0).integers(30, 226, (4, 6, 3), np.uint8)
    image = cv2.resize(coarse, (width, height), interpolation=cv2.INTER_CUBIC)
    return [np.roll(image, 2 * number, 1) for number in range(count)]


def difference(found, expected) -> float:
    """The mean absolute difference of two images, or of lists of them, of the same shape."""
    assert np.shape(found) == np.shape(expected)
    return np.abs(np.float32(found) - np.float32(expected)).mean()
