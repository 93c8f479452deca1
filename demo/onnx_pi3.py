"""Cameras and points of a scene with a file from pi3/export.py, without PyTorch.

python demo/onnx_pi3.py pi3.onnx a.png b.png scene.npz

Give any number of images of one aspect ratio. If the file was exported with --size, crop them to
its aspect ratio first, or they are stretched.
"""

import argparse
import math
import sys

import cv2
import numpy as np
import onnxruntime


def prepare(session: onnxruntime.InferenceSession, photos: list[np.ndarray]) -> np.ndarray:
    """N images (H, W, 3), BGR uint8 -> the network's input (1, N, 3, h, w), RGB in 0..1."""
    height, width = session.get_inputs()[0].shape[3:]
    if not isinstance(height, int):  # exported without --size: about as many pixels as in training
        pixels = int(session.get_modelmeta().custom_metadata_map["pixel_limit"])
        aspect = photos[0].shape[1] / photos[0].shape[0]
        height = 14 * round(math.sqrt(pixels / aspect) / 14)
        width = 14 * round(math.sqrt(pixels * aspect) / 14)
    images = [cv2.resize(photo, (width, height), interpolation=cv2.INTER_AREA) for photo in photos]
    return np.stack(images)[..., ::-1].transpose(0, 3, 1, 2)[None].astype(np.float32) / 255


def fit_intrinsics(local_points: np.ndarray) -> np.ndarray:
    """Points (N, h, w, 3) -> (N, 3, 3) in pixels of the resized images, by least squares for
    focal * rays = uv, the pixels' positions from the centre.
    """
    height, width = local_points.shape[1:3]
    cx, cy = (width - 1) / 2, (height - 1) / 2
    uv = np.stack(np.meshgrid(np.arange(width) - cx, np.arange(height) - cy), -1)
    rays = local_points[..., :2].astype(float) / local_points[..., 2:]
    focal = (rays * uv).sum((1, 2)) / (rays**2).sum((1, 2))
    return np.array([[[fx, 0, cx], [0, fy, cy], [0, 0, 1]] for fx, fy in focal])


def read(path: str) -> np.ndarray:
    image = cv2.imdecode(np.fromfile(path, np.uint8), cv2.IMREAD_COLOR)
    if image is None:
        sys.exit(f"cannot read {path}")
    return image


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("model")
    parser.add_argument("images", nargs="+")
    parser.add_argument("out")
    args = parser.parse_args()
    if not args.out.endswith(".npz"):
        parser.error("the last argument is the .npz file to write")
    session = onnxruntime.InferenceSession(args.model)
    images = prepare(session, [read(path) for path in args.images])
    outputs = session.run(["points", "local_points", "camera_poses"], {"images": images})
    points, local_points, poses = (np.asarray(value)[0] for value in outputs)
    np.savez(
        args.out,
        images=images,
        points=points,  # (N, h, w, 3), in world coordinates
        depth=local_points[..., 2],  # in the unit of the poses
        poses=poses,  # (N, 4, 4), camera to world
        intrinsics=fit_intrinsics(local_points),
    )


if __name__ == "__main__":
    main()
