"""Calibration files in the layouts that real cameras, tools and public data sets write.

The numbers are made up. Every left or colour camera is 500 501 320 240, for images of 640 x 480.
"""

import json

K = [500, 0, 320, 0, 501, 240, 0, 0, 1]
RAW = [585, 0, 310, 0, 586, 250, 0, 0, 1]
TURNED = [500, 0, 0, 0, 501, 0, 320, 240, 1]
EYE = [1, 0, 0, 0, 1, 0, 0, 0, 1]
POSE = [[1, 0, 0, 0.1], [0, 1, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]]
LENS = [-0.2, 0.05, 0.001, 0.002]
PINHOLE = {"fx": 500, "fy": 501, "cx": 320, "cy": 240}


def P(position=0.0):
    return [500, 0, 320, -500 * position, 0, 501, 240, 0, 0, 0, 1, 0]


def row(numbers):
    return " ".join(f"{number:e}" for number in numbers)


def opencv(name, numbers, rows=3):
    shape = f"   rows: {rows}\n   cols: {len(numbers) // rows}\n   dt: d\n"
    return f"{name}: !!opencv-matrix\n{shape}   data: {numbers}\n"


def kitti_camera(number, position):
    fields = {"S": [700, 512], "K": RAW, "D": [*LENS, 0.01], "R": EYE, "T": [-position, 0, 0]}
    fields |= {"S_rect": [640, 480], "R_rect": EYE, "P_rect": P(position)}
    return "".join(f"{key}_{number}: {row(value)}\n" for key, value in fields.items())


def zed_camera(side, mode, fx, cx, cy):
    numbers = f"fx={fx}\nfy={fx + 1}\ncx={cx}\ncy={cy}\nk1=0\nk2=0\nk3=0\np1=0\np2=0\n"
    return f"[{side}_CAM_{mode}]\n{numbers}\n"


def realsense_stream(name, width, height, fx):
    return f""" Intrinsic of "{name}" / {width}x{height} / {{YUYV/RGB8/BGR8/Y16}}
  Width:      \t{width}
  Height:     \t{height}
  PPX:        \t{width // 2}
  PPY:        \t{height // 2}
  Fx:         \t{fx}
  Fy:         \t{fx + 1}
  Distortion: \tInverse Brown Conrady
  Coeffs:     \t0  \t0  \t0  \t0  \t0
  FOV (deg):  \t55.0 x 42.6

"""


def realsense(colour, infrared):
    streams = [("Depth", 640, 480, 385), ("Color", 1280, 720, 900), ("Color", 640, 480, colour)]
    streams += [("Infrared 1", 640, 480, infrared), ("Infrared 2", 640, 480, infrared)]
    return f"""Device info:
    Name                          : \tIntel RealSense D435
    Serial Number                 : \t012345678901
    Firmware Version              : \t05.12.07.100

Intrinsic Parameters:
{"".join(realsense_stream(*stream) for stream in streams)}
Extrinsic Parameters:
Extrinsic from "Depth"\t  To\t  "Color" :
 Rotation Matrix:
   0.99998   -0.005   0.002
   0.005   0.99998   0.001
   -0.002   -0.001   0.99999

 Translation Vector: 0.0148  0.0001  0.0003
"""


def ros_message(position):
    return f"""header:
  seq: 17
  stamp:
    secs: 1600000000
    nsecs: 5
  frame_id: "camera_optical_frame"
height: 480
width: 640
distortion_model: "plumb_bob"
D: {[*LENS, 0.0]}
K: {K}
R: {EYE}
P: {P(position)}
binning_x: 0
binning_y: 0
roi:
  x_offset: 0
  y_offset: 0
  height: 0
  width: 0
  do_rectify: False
---
"""


def kalibr_camera(number, cx):
    pose = "".join(f"  - {line}\n" for line in POSE)
    return f"""cam{number}:
  T_cn_cnm1:
{pose}  cam_overlaps: [{1 - number}]
  camera_model: pinhole
  distortion_coeffs: {LENS}
  distortion_model: radtan
  intrinsics: [500, 501, {cx}, 240]
  resolution: [640, 480]
  rostopic: /stereo/{["left", "right"][number]}/image_raw
"""


def falling_things(name):
    intrinsics = {"resX": 640, "resY": 480, **PINHOLE, "s": 0}
    size = {"width": 640, "height": 480}
    return {"name": name, "intrinsic_settings": intrinsics, "captured_image_size": size}


def dotted(prefix, fields):
    return "".join(f"{prefix}.{key}: {value}\n" for key, value in fields.items())


ORB_LENS = dict(zip(("k1", "k2", "p1", "p2"), LENS, strict=True))
ORB_SIZE = "Camera.width: 640\nCamera.height: 480\nCamera.fps: 30.0\nCamera.RGB: 1\n"
ORB_REST = "ORBextractor.nFeatures: 1000\nViewer.CameraSize: 0.08\nViewer.ViewpointF: 500\n"
KITTI_RAW = "calib_time: 09-Jan-2012 13:57:47\ncorner_dist: 9.950000e-02\n" + "".join(
    kitti_camera(f"0{number}", it) for number, it in enumerate([0, 0.54, -0.06, 0.04])
)
KITTI_OBJECT = "".join(f"P{n}: {row(P(it))}\n" for n, it in enumerate([0, 0.54, -0.06, 0.04]))
KITTI_OBJECT += f"R0_rect: {row(EYE)}\nTr_velo_to_cam: {row(POSE[0] + POSE[1] + POSE[2])}\n"
ROS_FILE = f"""image_width: 640
image_height: 480
camera_name: narrow_stereo/right
camera_matrix:
  rows: 3
  cols: 3
  data: {K}
distortion_model: plumb_bob
distortion_coefficients:
  rows: 1
  cols: 5
  data: {[*LENS, 0]}
rectification_matrix:
  rows: 3
  cols: 3
  data: {EYE}
projection_matrix:
  rows: 3
  cols: 4
  data: {P(0.1)}
"""

# {name: (text, distortion)}
SINGLE = {
    "KITTI raw": (KITTI_RAW, []),
    "KITTI object": (KITTI_OBJECT, []),
    "RealSense": (realsense(500, 385), []),
    "RealSense, JSON": (
        json.dumps(
            {"width": 640, "height": 480, "ppx": 320, "ppy": 240, "fx": 500, "fy": 501}
            | {"model": "distortion.inverse_brown_conrady", "coeffs": [0, 0, 0, 0, 0]}
        ),
        [],
    ),
    "ROS message": (2 * ros_message(0), LENS),
    "ROS file": (ROS_FILE, LENS),
    "ROS ost.txt": (
        "# oST version 5.0 parameters\n\n[image]\n\nwidth\n640\n\nheight\n480\n\n[narrow_stereo]\n"
        "\ncamera matrix\n500 0 320\n0 501 240\n0 0 1\n\ndistortion\n-0.2 0.05 0.001 0.002 0\n\n"
        "rectification\n1 0 0\n0 1 0\n0 0 1\n\nprojection\n450 0 320 0\n0 450 240 0\n0 0 1 0\n",
        LENS,
    ),
    "OpenCV's sample": (
        '%YAML:1.0\n---\ncalibration_time: "Mon 1 Jan 2024"\nnframes: 13\nimage_width: 640\n'
        "image_height: 480\nboard_width: 9\nboard_height: 6\nsquare_size: 2.5e-02\nflags: 0\n"
        + opencv("camera_matrix", K)
        + opencv("distortion_coefficients", [*LENS, 0.0], 5)
        + "avg_reprojection_error: 3.9e-01\n"
        + opencv("per_view_reprojection_errors", [0.2] * 9, 9),
        LENS,
    ),
    "Kalibr": (kalibr_camera(0, 320) + kalibr_camera(1, 330), LENS),
    "ORB-SLAM2": (
        f"%YAML:1.0\n\n# Camera\n{dotted('Camera', PINHOLE | ORB_LENS)}{ORB_SIZE}Camera.bf: 40.0\n"
        f"ThDepth: 40.0\nDepthMapFactor: 5000.0\n{ORB_REST}",
        LENS,
    ),
    "ORB-SLAM3": (
        f'%YAML:1.0\nFile.version: "1.0"\nCamera.type: "PinHole"\n{ORB_SIZE}{ORB_REST}'
        + dotted("Camera1", PINHOLE | ORB_LENS)
        + dotted("Camera2", PINHOLE | {"cx": 330} | ORB_LENS)
        + opencv("Stereo.T_c1_c2", [number for line in POSE for number in line], 4),
        LENS,
    ),
    "VINS": (
        "%YAML:1.0\n---\nmodel_type: PINHOLE\ncamera_name: camera\nimage_width: 640\n"
        f"image_height: 480\ndistortion_parameters: {ORB_LENS}\nprojection_parameters: {PINHOLE}\n",
        LENS,
    ),
    "Open3D": (json.dumps({"width": 640, "height": 480, "intrinsic_matrix": TURNED}), []),
    "Record3D": (json.dumps({"K": TURNED, "w": 640, "h": 480, "poses": [[0] * 7] * 3}), []),
    "Replica": (json.dumps({"camera": {"w": 640, "h": 480, **PINHOLE, "scale": 6553.5}}), []),
    "nerfstudio": (
        json.dumps(
            {"w": 640, "h": 480, "fl_x": 500, "fl_y": 501, "cx": 320, "cy": 240, **ORB_LENS}
            | {"camera_model": "OPENCV"}
            | {"frames": [{"file_path": f"{n}.jpg", "transform_matrix": POSE} for n in range(3)]}
        ),
        LENS,
    ),
    "MATLAB": (
        json.dumps(
            {"FocalLength": [500, 501], "PrincipalPoint": [320, 240], "ImageSize": [480, 640]}
            | {"RadialDistortion": LENS[:2], "TangentialDistortion": LENS[2:], "Skew": 0}
            | {"IntrinsicMatrix": [TURNED[:3], TURNED[3:6], TURNED[6:]]}
        ),
        LENS,
    ),
    "FallingThings": (
        json.dumps({"camera_settings": [*map(falling_things, ["left", "right"])]}),
        [],
    ),
    "ScanNet": (
        f"axisAlignment = {row([n for line in POSE for n in line])}\ncolorHeight = 480\n"
        "colorWidth = 640\ndepthHeight = 240\ndepthWidth = 320\nfx_color = 500\nfx_depth = 285\n"
        "fy_color = 501\nfy_depth = 285\nmx_color = 320\nmx_depth = 160\nmy_color = 240\n"
        "my_depth = 120\nnumColorFrames = 5578\nsceneType = Apartment\n",
        [],
    ),
    "NYU": (
        "% The maximum depth used, in meters.\nmaxDepth = 10;\n\n% RGB Intrinsic Parameters\n"
        + "".join(f"{key}_rgb = {value:e};\n" for key, value in (PINHOLE | ORB_LENS).items())
        + "\n% Depth Intrinsic Parameters\n"
        + "".join(f"{key}_d = {value + 50:e};\n" for key, value in PINHOLE.items())
        + "k1_d = -9.9e-02;\n\n% 3D Translation\nt_x = 2.5e-02;\n",
        LENS,
    ),
}

# {name: (text, image size)}; each has a baseline of 0.1 m
STEREO = {
    "KITTI raw": (KITTI_RAW, (640, 480)),
    "KITTI object": (KITTI_OBJECT, (640, 480)),
    "Middlebury": (
        "cam0=[500 0 320; 0 501 240; 0 0 1]\ncam1=[500 0 320; 0 501 240; 0 0 1]\ndoffs=0\n"
        "baseline=100\nwidth=640\nheight=480\nndisp=280\nisint=0\nvmin=31\nvmax=257\ndyavg=0.9\n",
        (640, 480),
    ),
    "ZED": (
        "".join(zed_camera(side, "HD", 1000, 640, 360) for side in ("LEFT", "RIGHT"))
        + zed_camera("LEFT", "VGA", 500, 320, 240)
        + zed_camera("RIGHT", "VGA", 503, 330, 241)
        + "[STEREO]\nBaseline=100\nTY=0.1\nTZ=0.2\nCV_HD=0.01\nRX_HD=0\nRZ_HD=0\n\n"
        + "[MISC]\nSensor_ID=0\n",
        (672, 376),
    ),
    "RealSense": (realsense(610, 500) + "baseline: 0.1\n", (640, 480)),
    "ROS, right camera": (ROS_FILE, (640, 480)),
    "ROS, both cameras": (ros_message(0) + ros_message(0.1), (640, 480)),
    "OpenCV's stereo_calib": (
        "%YAML:1.0\n---\n"
        + "".join(opencv(f"M{n}", RAW) + opencv(f"D{n}", [*LENS, 0.0], 1) for n in (1, 2))
        + opencv("R", EYE)
        + opencv("T", [-0.1, 0.0, 0.0])
        + "".join(opencv(f"R{n + 1}", EYE) + opencv(f"P{n + 1}", P(0.1 * n)) for n in (0, 1))
        + opencv("Q", [1, 0, 0, -320, 0, 1, 0, -240, 0, 0, 0, 500, 0, 0, 10, 0], 4),
        (640, 480),
    ),
    "ORB-SLAM2, EuRoC": (
        f"%YAML:1.0\n{dotted('Camera', PINHOLE)}{ORB_SIZE}Camera.bf: 50\nThDepth: 35\n{ORB_REST}"
        + "".join(
            f"{side}.height: 480\n{side}.width: 640\n{opencv(f'{side}.D', [*LENS, 0.0], 1)}"
            f"{opencv(f'{side}.K', RAW)}{opencv(f'{side}.R', EYE)}{opencv(f'{side}.P', P(at))}"
            for side, at in (("LEFT", 0), ("RIGHT", 0.1))
        ),
        (640, 480),
    ),
    "ORB-SLAM3, rectified": (
        f'%YAML:1.0\nCamera.type: "Rectified"\n{dotted("Camera1", PINHOLE)}{ORB_SIZE}'
        f"Stereo.b: 0.1\nStereo.ThDepth: 35.0\n{ORB_REST}",
        (640, 480),
    ),
    "Cityscapes": (
        json.dumps(
            {"extrinsic": {"baseline": 0.1, "pitch": 0.038, "x": 1.7, "y": 0.1, "z": 1.22}}
            | {"intrinsic": {"fx": 500, "fy": 501, "u0": 320, "v0": 240}}
        ),
        (640, 480),
    ),
}
