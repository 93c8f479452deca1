"""Tiny copies of the downloads of Pi3's benchmarks, all of the same made-up world.

Frame n has a colour that tells n, a camera on a circle, and a wall in front of it.
"""

import gzip
import json
import struct

import cv2
import numpy as np
from scipy.spatial.transform import Rotation

WIDTH, HEIGHT = 64, 48
RADIUS = 4.0
FOCAL = {"7scenes": 52.5, "nrgbd": 55.42562584220408, "dtu": 70.0, "eth3d": 60.0, "sintel": 50.0}
LONG_CIRCLE = 61  # frames a turn, where no two views may be at the same place


def pose(n: int, period: int = 18) -> np.ndarray:
    """Camera-to-world, in OpenCV's axes."""
    angle = 2 * np.pi * n / period
    matrix = np.eye(4)
    matrix[:3, :3] = Rotation.from_rotvec([0.3, 0.2 * np.sin(n), angle]).as_matrix()
    matrix[:2, 3] = RADIUS * np.cos(angle), RADIUS * np.sin(angle)
    return matrix


def distance(n: int) -> float:
    """Of the wall."""
    return 6.0 if n % 10 == 9 else 2.0 + n % 4


def image(n: int, shape=(HEIGHT, WIDTH)) -> np.ndarray:
    return np.full((*shape, 3), [n % 32 * 8 + 4, n // 32 * 8 + 4, 0], np.uint8)


def number_of(image: np.ndarray) -> int:
    red, green, _ = image[image.shape[0] // 2, image.shape[1] // 2] // 8
    return int(red) + 32 * int(green)


def wall(n: int, unit: float | None = None, shape=(HEIGHT, WIDTH)) -> np.ndarray:
    """Depth in float32, or in 16 bits with so many units a metre. One pixel has none."""
    depth = np.full(shape, distance(n) * (unit or 1), np.uint16 if unit else np.float32)
    depth[1, -2] = 0
    return depth


def camera(name: str) -> np.ndarray:
    return np.array([[FOCAL[name], 0, 32], [0, FOCAL[name], 24], [0, 0, 1]])


def words(values) -> str:
    return " ".join(map(str, np.ravel(values).tolist()))


def put(path, content) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, str):
        path.write_text(content)
    elif isinstance(content, bytes):
        path.write_bytes(content)
    elif path.suffix == ".jgz":
        path.write_bytes(gzip.compress(json.dumps(content).encode()))
    elif path.suffix == ".npy":
        np.save(path, content)
    else:
        cv2.imwrite(str(path), content[..., ::-1] if content.ndim == 3 else content)


def co3d_viewpoint(n: int) -> dict:
    """PyTorch3D's camera: row vectors, x to the left and y up."""
    to_camera = np.diag([-1, -1, 1, 1]) @ np.linalg.inv(pose(n, LONG_CIRCLE))
    view = {"R": to_camera[:3, :3].T.tolist(), "T": to_camera[:3, 3].tolist()}
    return view | {"focal_length": [2, 2], "principal_point": [0, 0]}


def co3d(root):
    """With the lists of test frames. Backpacks are listed but not downloaded; there is no depth."""
    counts = {"apple/short": 49, "apple/a": 50, "backpack/b": 51, "ball/c": 52, "banana/d": 53}
    lists = {}
    for sequence, count in counts.items():
        category, name = sequence.split("/")
        for n in range(count):
            file = f"{sequence}/images/frame{n:06d}.jpg"
            frames = lists.setdefault(category, {}).setdefault(name, [])
            frames.append(co3d_viewpoint(n) | {"filepath": file})
            if category != "backpack":
                put(root / file, image(n, (HEIGHT, WIDTH + n % 2 * 16)))  # of unequal shapes
    for category, sequences in lists.items():
        put(root / f"{category}_test.jgz", sequences)


def co3d_raw(root):
    """Without those lists: frames 5 to 59 of two sequences are for tests; one has bad cameras."""
    frames = []
    for name in ("bad", "good"):
        for n in range(60):
            file = f"apple/{name}/images/frame{n:06d}.jpg"
            put(root / file, image(n))
            view = co3d_viewpoint(n) | {"intrinsics_format": "ndc_isotropic"}
            frame = {"sequence_name": name, "frame_number": n, "viewpoint": view}
            frames.append(frame | {"image": {"path": file, "size": [HEIGHT, WIDTH]}})
    put(root / "apple/frame_annotations.jgz", frames)
    quality = {"bad": 0.5, "good": 0.6}
    rows = [{"sequence_name": name, "viewpoint_quality_score": quality[name]} for name in quality]
    put(root / "apple/sequence_annotations.jgz", rows)
    test = [[name, n, ""] for name in quality for n in range(5, 60)]
    put(root / "apple/set_lists/set_lists_fewview_dev.json", json.dumps({"test": test}))


def re10k(root):
    """The video of b has disappeared, and d is not in the list."""
    for name, count in {"a": 12, "b": 13, "c": 14, "d": 15}.items():
        lines = ["the address of the video"]
        for n in range(count):
            to_camera = np.linalg.inv(pose(n, LONG_CIRCLE))[:3]
            lines.append(f"{33367 * n} 0.5 0.75 0.53125 0.4375 0 0 {words(to_camera)}")
            if name != "b":
                put(root / f"{name}/images/{n:04d}.png", image(n))
        put(root / f"test/{name}.txt", "\n".join(lines) + "\n")
    put(root / "re10k_test_1719.txt", "a\nb\nc\n")


def sintel(root):
    """alley_1 is not part of the benchmark. The top row is beyond 70 m, and ends at 80."""
    tag = struct.pack("<f", 202021.25)
    for name, count in {"alley_1": 3, "alley_2": 18}.items():
        for n in range(count):
            file = f"{name}/frame_{n + 1:04d}"
            depth = wall(n)
            depth[0] = 75
            depth[0, -2:] = 79.5, 80
            numbers = np.append(camera("sintel"), np.linalg.inv(pose(n))[:3])
            put(root / f"training/final/{file}.png", image(n))
            size = struct.pack("<ii", WIDTH, HEIGHT)
            put(root / f"training/depth/{file}.dpt", tag + size + depth.tobytes())
            put(root / f"training/camdata_left/{file}.cam", tag + numbers.tobytes())


def tum(root):
    """The first two images are earlier than all poses; there is no depth."""
    for name, count in {"sitting_xyz": 275, "sitting_xyz_validation": 5}.items():
        folder = root / f"rgbd_dataset_freiburg3_{name}"
        images = ["# color images"]
        poses = ["# timestamp tx ty tz qx qy qz qw"]
        for n in range(-2, count):
            time = 1341845820 + n / 30
            put(folder / f"rgb/{time:.6f}.png", image(n % 1000))
            images.append(f"{time:.6f} rgb/{time:.6f}.png")
            for delay, matrix in ((0.002, pose(n)), (0.012, np.eye(4))) if n >= 0 else ():
                turn = Rotation.from_matrix(matrix[:3, :3]).as_quat()
                poses.append(f"{time + delay:.4f} {words(matrix[:3, 3])} {words(turn)}")
        put(folder / "rgb.txt", "\n".join(images))
        put(folder / "groundtruth.txt", "\n".join(poses))


def scannet(root):
    """Scene 706 is not part of it. 707 has lost the pose of frame 1, 708 that of frame 3."""
    for scene, count, lost in ((706, 9, None), (707, 275, 1), (708, 9, 3)):
        for n in range(count):
            matrix = np.full((4, 4), -np.inf) if n == lost else pose(n)
            put(root / f"scene0{scene}_00/color/{n}.jpg", image(n))
            put(root / f"scene0{scene}_00/pose/{n}.txt", words(matrix))


def seven_scenes(root):
    """Depth and poses are those of the second camera, which sees the wall slightly tilted."""
    to_colour = np.eye(4)
    to_colour[:3, :3] = Rotation.from_rotvec([0.0081613, -0.0078932, -0.0027088]).as_matrix()
    to_colour[:3, 3] = -0.0255589, 0.0001011, 0.0020318
    columns, rows = np.meshgrid(np.arange(WIDTH) + 0.5, np.arange(HEIGHT) + 0.5)
    slope = 0.0078820 * (columns - 32) / 58.5 + 0.0081718 * (rows - 24) / 58.5 + 0.9999355
    for sequence, count in {"seq-01": 3, "seq-03": 201}.items():
        for n in range(count):
            start = f"chess/{sequence}/frame-{n:06d}"
            depth = np.rint(1000 * (distance(n) + 0.0005 - 0.0020318) / slope)
            put(root / f"{start}.color.png", image(n))
            put(root / f"{start}.depth.png", depth.astype(np.uint16))
            put(root / f"{start}.pose.txt", words(pose(n) @ to_colour))
    put(root / "chess/TrainSplit.txt", "sequence1\r\n")
    put(root / "chess/TestSplit.txt", "sequence3\r\n")


def nrgbd(root):
    """The top row is beyond 10 m, but for its first pixel."""
    lines = []
    for n in range(501):
        depth = wall(n, 1000)
        depth[0] = 10_001
        depth[0, 0] = 10_000
        put(root / f"kitchen/images/img{n}.png", image(n))
        put(root / f"kitchen/depth/depth{n}.png", depth)
        lines += map(words, pose(n) @ np.diag([1, -1, -1, 1]))
    put(root / "kitchen/poses.txt", "\n".join(lines))


def dtu(root):
    """scan2 is not part of it. Images and masks are twice the size of the depth, which is wrong in
    the 10 left columns: the mask covers 6 of them, and its erosion the others.
    """
    mask = np.full((2 * HEIGHT, 2 * WIDTH), 128, np.uint8)
    mask[:, :12] = 127
    for scan, count in {"scan1": 7, "scan2": 2}.items():
        for n in range(count):
            depth = wall(n)
            depth[:, :10] = 1
            text = f"extrinsic\n{words(np.linalg.inv(pose(n)))}\n\n"
            text += f"intrinsic\n{words(camera('dtu'))}\n\n425 2.5\n"
            put(root / f"{scan}/images/{n:08d}.jpg", image(n, mask.shape))
            put(root / f"{scan}/depths/{n:08d}.npy", depth)
            put(root / f"{scan}/binary_masks/{n:08d}.png", mask)
            put(root / f"{scan}/cams/{n:08d}_cam.txt", text)


def eth3d(root):
    """The model lists the images backwards. The laser has missed every third row."""
    lines = ["# Image list with two lines of data per image:"]
    for n in reversed(range(7)):
        name = f"dslr_images/DSC_{n:04d}.JPG"
        depth = wall(n)
        depth[::3] = np.inf
        put(root / f"pipes/images/{name}", image(n))
        put(root / f"pipes/ground_truth_depth/{name}", depth.tobytes())
        to_camera = np.linalg.inv(pose(n))
        turn = np.roll(Rotation.from_matrix(to_camera[:3, :3]).as_quat(), 1)
        lines += [f"{7 - n} {words(turn)} {words(to_camera[:3, 3])} 0 {name}", "1.5 2.5 -1"]
    put(root / "pipes/dslr_calibration_jpg/images.txt", "\n".join(lines))
    lens = "0 THIN_PRISM_FISHEYE 64 48 60 60 32 24 0.2 0.1 0.001 0.001 0.05 0.02 0.001 0.001"
    put(root / "pipes/dslr_calibration_jpg/cameras.txt", lens)


def bonn(root):
    """`balloon` is not part of it. Images and depth have different time stamps."""
    for name, count in {"balloon": 35, "balloon2": 145}.items():
        folder = root / f"rgbd_bonn_dataset/rgbd_bonn_{name}"
        for n in range(count):
            time = 1548266469 + n / 30
            put(folder / f"rgb/{time:.5f}.png", image(n, (6, 8)))
            put(folder / f"depth/{time + 0.03:.5f}.png", wall(n, 5000, (6, 8)))


def kitti(root):
    """The first five images have no depth, nor has the top row of the others."""
    drive = "2011_09_26_drive_0005_sync"
    for n in range(120):
        put(root / f"2011_09_26/{drive}/image_02/data/{n:010d}.png", image(n, (6, 8)))
        depth = wall(n, 256, (6, 8))
        depth[0] = 0
        if n >= 5:
            put(root / f"val/{drive}/proj_depth/groundtruth/image_02/{n:010d}.png", depth)


WRITERS = {"co3d": co3d, "re10k": re10k, "sintel": sintel, "tum": tum, "scannet": scannet}
WRITERS |= {"7scenes": seven_scenes, "nrgbd": nrgbd, "dtu": dtu, "eth3d": eth3d}
WRITERS |= {"bonn": bonn, "kitti": kitti}
