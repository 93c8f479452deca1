"""What the five trainers share. docs/contributing.md says which files to read first."""

from pathlib import Path

from .runtime.versions import check_at_import

check_at_import()

__version__ = "0.12"  # also here, because a copied folder has no pyproject.toml
__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions

from .former import moved, moved_from  # noqa: F401 - in compat/, for folders copied from 776e621
