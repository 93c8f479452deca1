import sys

from .inference import csv_tracks

sys.modules[__name__] = csv_tracks
