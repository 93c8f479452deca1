"""The parts of `tools/data.py convert --help` and `check --help` that several folders share."""

import argparse

CAMERAS = """\
Ambiguous calibration files, also in training and inference (*: the choice is printed):
  several cameras (KITTI,     depth sensors are ruled out first, then cameras that do not match the
  Kalibr, ZED, RealSense)     image size. Of the rest, the one named colour or left is used *. If
                              two remain, the file is refused until --camera NAME (pi3's training:
                              data.folder.camera) names one
  K and P (ROS, OpenCV,       the one for the images' size, otherwise K with its distortion *;
  KITTI)                      --camera rectified for P
  row-major or column-major   whichever gives valid intrinsics or a valid pose (* if column-major)
  a principal point of 0, 0   refused, or replaced by the image centre *
"""

RGBD_FILES = """\
Ambiguous images and depth maps, also in training and inference (*: the choice is printed):
  00.jpg beside 00.png or     the most colourful kind is the image *
  00_mask.jpg
  rgb/ and images/            refused, unless there is a color/ too
  scene1.9 and scene1.10      in the order 9, 10 if the digits after the dot count up; as fractions
                              in time stamps
  colour and depth with       paired by name, by the numbers in it, or by time stamps up to 0.02 s
  different names             apart *, whichever gives the most pairs
  depth as PNG and in         PNG, unless it is only a visualisation *
  another format
  an EXR file with layers     the layer called depth
  millimetres or metres       millimetres for integer files, unless camera.json or --depth_scale
                              says otherwise; implausible depth is refused
  an EXIF rotation            the stored pixels, or the rotated ones if only those fit the camera or
                              the depth map
  several camera files        a frame's own before one for all; camera.json before intrinsics.txt *
"""

RGBD_CHECK = """\
It compares SIFT matches with depth and poses, depth edges with image edges, and tests whether
planes are flat.

Finds:
  depth       ray distance, disparity or normalised values instead of depth; maps that are
              mirrored, shifted, interpolated or of another frame
  intrinsics  for another size, in the wrong order or with a wrong focal length; lens distortion
{finds}

Misses: BGR; the unit of depth and the focal length in single images; edges of sparse depth; one bad
image among good ones, unless its depth is flipped.
"""


def describe(command: argparse.ArgumentParser, *paragraphs: str) -> None:
    """Show paragraphs below the options in a command's --help, with their line breaks."""
    command.epilog = "\n".join(paragraphs)
    command.formatter_class = argparse.RawDescriptionHelpFormatter
