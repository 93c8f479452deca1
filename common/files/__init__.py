"""Reading and writing files: storage at the bottom, one module for each format above it.
Of the other subfolders, it imports runtime/.
"""

from pathlib import Path

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions
