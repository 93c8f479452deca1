"""Track two points through a video with a file from lbm/export.py, without PyTorch.

python demo/onnx_lbm.py lbm.onnx clip.mp4 tracks.npz
"""

import argparse

import av
import numpy as np
import onnxruntime

POINTS = np.array([[100, 80], [200, 150]], np.float32)  # (x, y) in the first frame


def track(model: str, video: str, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the tracks (frames, N, 2) in pixels, and their visibility (frames, N)."""
    session = onnxruntime.InferenceSession(model)
    shapes = {slot.name: slot.shape for slot in session.get_inputs()}
    _, memory, width = shapes["stream"]
    count = len(points)
    state: dict[str, np.ndarray] = {
        "token": np.zeros((count, width), np.float32),
        "collision": np.zeros((count, memory, width), np.float32),
        "stream": np.zeros((count, memory, width), np.float32),
        "ignore": np.ones((count, memory), bool),
    }
    new = np.ones(count, bool)
    tracks, visibility = [], []
    with av.open(video, "r") as container:
        for decoded in container.decode(video=0):
            frame = decoded.to_ndarray(format="rgb24").transpose(2, 0, 1)[None].astype(np.float32)
            inputs = {"frame": frame, "queries": points, "new": new, **state}
            outputs = [np.asarray(value) for value in session.run(None, inputs)]
            points, visible, _uncertainty, *next_state = outputs
            state = dict(zip(state, next_state, strict=True))
            new[:] = False
            tracks.append(points)
            visibility.append(visible)
    return np.stack(tracks), np.stack(visibility)


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("model")
    parser.add_argument("video")
    parser.add_argument("out")
    args = parser.parse_args()
    tracks, visibility = track(args.model, args.video, POINTS)
    np.savez(args.out, tracks=tracks, visibility=visibility)


if __name__ == "__main__":
    main()
