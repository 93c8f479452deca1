from ..files.depth import read_depth as load_depth_image
from ..files.tables import read_pose as load_pose
from ..files.tables import read_table as load_table
