"""Scoring: benchmark protocols and the history of a run's validation metrics.

The only other subpackages that it imports are files/, options/ and resume/.
"""

from pathlib import Path

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions
