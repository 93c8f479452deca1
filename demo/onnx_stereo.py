"""Disparity and depth of a rectified pair with a file from stereo/export.py, without PyTorch.

python demo/onnx_stereo.py stereo.onnx left.png right.png disparity.npz
"""

import argparse
import sys

import cv2
import numpy as np
import onnxruntime

FOCAL, BASELINE = 700.0, 0.12  # of your camera: pixels, metres


def match(model: str, left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Images (H, W, 3), BGR uint8, of any size -> disparity (H, W), in pixels of these images."""
    session = onnxruntime.InferenceSession(model)
    height, width = session.get_inputs()[0].shape[2:]

    def prepare(bgr: np.ndarray) -> np.ndarray:
        rgb = cv2.resize(bgr, (width, height), interpolation=cv2.INTER_AREA)[..., ::-1]
        return rgb.transpose(2, 0, 1)[None].astype(np.float32)

    inputs = {"left": prepare(left), "right": prepare(right)}
    resized = np.asarray(session.run(["disparity"], inputs)[0])[0, 0]
    rows, columns = left.shape[:2]
    sharp = cv2.INTER_NEAREST_EXACT  # does not blend across depth edges
    return cv2.resize(resized, (columns, rows), interpolation=sharp) * (columns / width)


def read(path: str) -> np.ndarray:
    image = cv2.imdecode(np.fromfile(path, np.uint8), cv2.IMREAD_COLOR)
    if image is None:
        sys.exit(f"cannot read {path}")
    return image


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("model")
    parser.add_argument("left")
    parser.add_argument("right")
    parser.add_argument("out")
    args = parser.parse_args()
    disparity = match(args.model, read(args.left), read(args.right))
    depth = FOCAL * BASELINE / disparity.clip(min=1e-3)  # metres
    np.savez(args.out, disparity=disparity, depth=depth)


if __name__ == "__main__":
    main()
