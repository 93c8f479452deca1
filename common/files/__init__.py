"""File reading and writing: a storage layer, and one module per file format on top of it.

Apart from compat/, this package depends on runtime/ and on no other subfolder.
"""

from pathlib import Path

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions
