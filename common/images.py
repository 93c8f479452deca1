"""Reading and writing images, videos and point clouds. The code is in files/."""

# ruff: noqa: F401
from .files.images import read_image, write_image
from .files.ply import write_ply
from .files.video import read_video

# ------------------------------------------------------------------------------ released names

from .draw import at_height, colorize, contact_sheet
from .files.disk import safe_join, tell_once, write_bytes
from .files.images import HEIF, IMAGES, REMEDY, UNREAD, decode, read_png16, read_rgba
from .files.images import bits_of, bits_of_series, series_of
from .files.npy import load_npy, write_arrays
from .files.photographs import KIND, MAP_NAME, MAPS, colours_of, kind_of, name_of
from .files.photographs import has_aspect, list_photographs, result_names
from .files.png import write_depth, write_png16
