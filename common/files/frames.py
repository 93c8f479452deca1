"""Folders of numbered pictures and maps."""

import re
from collections.abc import Iterable
from decimal import Decimal
from pathlib import Path

from . import storage
from .images import HEIF, IMAGES, REMEDY, UNREAD  # noqa: F401 - released versions had HEIF here


def in_order(names: Iterable[str | Path]) -> list:
    """Names sorted by the value of the numbers in them: 2 before 10, and time stamps too."""
    return sorted(names, key=order_of)


def order_of(name: str | Path) -> tuple[list[str | Decimal], str]:
    """What `in_order` sorts by: text and numbers in turn, then the name itself."""
    parts: list[str | Decimal] = list(re.split(r"(\d+(?:\.\d+)?)", Path(name).stem))
    parts[1::2] = [Decimal(part) for part in parts[1::2]]
    return parts, str(name)


def list_frames(folder: str | Path, endings: tuple[str, ...] = IMAGES) -> list[Path]:
    """The files of a folder with one of these endings, in any case, `in_order`; no hidden ones."""
    names = [name for name in storage.list_files(folder) if name.lower().endswith(endings)]
    return [Path(folder, name) for name in in_order(names) if not name.startswith(".")]


def unread(folder: str | Path) -> str:
    """A line that counts the pictures of a folder of kinds that cannot be read; "" for none."""
    names = [path.name for path in list_frames(folder, UNREAD)]
    if not names:
        return ""
    return f"{folder}: {len(names)} pictures left out, first {names[0]}: {REMEDY}"
