"""Depth and intrinsics of an image with a file from moge/export.py, without PyTorch.

python demo/onnx_moge.py model.onnx photo.jpg geometry.npz

The network's points lack a shift along z. To get depth, this finds the focal length and the shift
that project each point onto its pixel: (u, v) = focal * (x, y) / (z + shift), with (u, v) measured
from the centre of the image. Depth is then (z + shift) * metric_scale.
"""

import argparse
import json
import math
import sys

import cv2
import numpy as np
import onnxruntime


def predict(model: str, photo: np.ndarray) -> tuple[np.ndarray, np.ndarray, float]:
    """An image (H, W, 3), BGR uint8 -> points (H, W, 3), a mask (H, W), and the metres per unit of
    the points, or 1 if the network has no metric scale.
    """
    session = onnxruntime.InferenceSession(model)
    shapes = {slot.name: slot.shape for slot in session.get_inputs()}
    metadata = session.get_modelmeta().custom_metadata_map
    tokens = json.loads(metadata["num_tokens_range"])[1]  # fewer are faster
    height, width = photo.shape[:2]
    inputs = {}
    if "grid" in shapes:  # version 2
        rows = round(math.sqrt(tokens * height / width))
        columns = round(math.sqrt(tokens * width / height))
        inputs["grid"] = np.zeros((rows, columns), np.float32)
    elif "canvas" in shapes:  # version 1
        factor = math.sqrt(tokens * 14**2 / (height * width))
        inputs["canvas"] = np.zeros((int(height * factor), int(width * factor)), np.float32)
    else:  # exported with --size, which must have the photo's aspect ratio
        height, width = shapes["image"][2:]
        photo = cv2.resize(photo, (width, height), interpolation=cv2.INTER_AREA)
    inputs["image"] = photo[..., ::-1].transpose(2, 0, 1)[None].astype(np.float32) / 255
    names = [slot.name for slot in session.get_outputs()]
    values = [np.asarray(value)[0] for value in session.run(names, inputs)]
    out = dict(zip(names, values, strict=True))
    mask = out.get("mask", np.ones((height, width))) > json.loads(metadata["mask_threshold"])
    return out["points"], mask, float(out.get("metric_scale", 1.0))


def fit_camera(points: np.ndarray, mask: np.ndarray) -> tuple[float, float]:
    """The focal length in pixels and the shift, by least squares for the linear approximation
    focal * xy - shift * uv = z * uv.
    """
    height, width = mask.shape
    uv = np.argwhere(mask)[:, ::-1] + 0.5 - np.array([width / 2, height / 2])
    xy, z = points[mask, :2], points[mask, 2:]
    weight = np.ones_like(z)
    for _ in range(2):  # the second pass weights by 1 / depth, so that errors count in pixels
        matrix = np.stack([weight * xy, -weight * uv], -1).reshape(-1, 2)
        focal, shift = np.linalg.lstsq(matrix, (weight * z * uv).ravel(), rcond=None)[0]
        weight = 1 / np.maximum(z + shift, 0.1 * np.median(np.abs(z + shift)))
    return float(focal), float(shift)


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("model")
    parser.add_argument("photo")
    parser.add_argument("out")
    args = parser.parse_args()
    photo = cv2.imdecode(np.fromfile(args.photo, np.uint8), cv2.IMREAD_COLOR)
    if photo is None:
        sys.exit(f"cannot read {args.photo}")
    points, mask, scale = predict(args.model, photo)
    focal, shift = fit_camera(points, mask)
    depth = (points[..., 2] + shift) * scale  # metres, or up to scale
    depth[~mask | (depth <= 0)] = np.inf
    height, width = mask.shape
    intrinsics = np.array([[focal, 0, width / 2], [0, focal, height / 2], [0, 0, 1]])  # pixels
    np.savez(args.out, points=points, depth=depth, intrinsics=intrinsics)


if __name__ == "__main__":
    main()
