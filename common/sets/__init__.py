"""Data sets: the layouts that several trainers read, a user's own class, and checks of both.
It may import every other subfolder, and none of them imports it.
"""

from pathlib import Path

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions
