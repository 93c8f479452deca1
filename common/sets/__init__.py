"""Data sets: formats that several trainers read, user-defined classes, and checks for both.

This subpackage may import any other subpackage, but none of them imports it.
"""

from pathlib import Path

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions
