"""What the five tools/data.py share: the commands `pack` and `index`, help texts, and the end."""

import argparse
import hashlib
import io
import json
import re
import sys
import tarfile
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from ..bars import progress_bar
from ..errors import some_of
from ..files import index
from ..files.outputs import Item, Outputs, add_overwrite, locked, unstaged
from ..files.packed import FILES, RECORD
from ..files.storage import into_held_out, is_class, open_root, read_bytes, walk_with_links

RERUN = """\
Converting again (a source is one recording, such as a video or a scene's folder):
  A source is known by its name. Only new and changed ones are converted; --overwrite converts all.
  Other images under a stored name are refused without --overwrite. A renamed source is refused.
  Samples that are not written again move to OUT/.set_aside/NUMBER/, as do those that change
  because their source has lost images. Training, `index` and `pack` do not see that folder: delete
  it when you no longer need it.
  One command at a time writes OUT, and training refuses it until that command has finished.
"""

VERIFIED = """\
Some results are read back as training reads them, and their labels must match the source to about
0.1 %. A sample that fails is removed and reported, and all later ones are verified too. A source
with nothing to train on is an error, and its earlier results stay.
"""

CAMERAS = """\
Ambiguous calibration files, also in training and inference (*: the choice is printed):
  several cameras (KITTI,     depth sensors are ruled out first, then cameras that do not match the
  Kalibr, ZED, RealSense)     image size. Of the rest, the one named colour or left is used *. If
                              two remain, select one with --camera NAME (in pi3 training:
                              data.folder.camera)
  K and P (ROS, OpenCV,       whichever matches the image size, otherwise K with its distortion *;
  KITTI)                      --camera rectified for P
  row-major or column-major   whichever gives valid intrinsics or a valid pose
  a principal point of 0, 0   rejected, or replaced by the image centre *
  numbers with unknown names  rejected: name them fx, fy, cx and cy
  a fisheye or panoramic      rejected if the chosen camera has it: undistort the images, or use a
  model                       rectified P in the same file
"""

RGBD_FILES = """\
Ambiguous images and depth maps, also in training and inference (*: the choice is printed):
  00.jpg and 00.png, or       the most colourful files are taken as the images *
  00_mask.jpg
  rgb/ and images/            rejected, unless there is also a color/
  scene1.9 and scene1.10      sorted as 9, 10 if the digits after the dot are a counter, but as
                              decimals in time stamps
  colour and depth with       paired by name, by numbers in the name, or by time stamps up to 0.02 s
  different names             apart *, whichever gives the most pairs
  depth as PNG and in         PNG, unless it is only a visualisation *
  another format
  an EXR file with layers     the layer called depth
  millimetres or metres       millimetres for integer files, unless camera.json or --depth_scale
                              says otherwise; a median outside 0.1 to 100 m is refused
  an EXIF rotation            ignored, unless only the rotated image matches the camera or
                              the depth map
  several camera files        per-frame before shared files; camera.json before intrinsics.txt *
"""

RGBD_CONVERT = f"""\
Depth is dropped and counted if its pixel is transparent, if undistortion moves it out of the image,
or if an option excludes it. The samples of a missing source stay. A camera's skew is removed.

{VERIFIED}
{RERUN}
{RGBD_FILES}
{CAMERAS}"""

RGBD_CHECK = """\
Compares SIFT matches with depth and poses, and depth edges with image edges, and tests whether
planes are flat.

Finds:
  depth       ray distance, disparity or normalised values instead of depth; maps that are
              mirrored, shifted, interpolated or from another frame
  intrinsics  for another size, in the wrong order or with a wrong focal length; lens distortion
{finds}

Misses: BGR; the unit of depth and the focal length in single images, and for moge also in some
sequences; edges of sparse depth; one bad image among good ones, unless its depth is flipped.
"""


def describe(command: argparse.ArgumentParser, *paragraphs: str, usage: str | None = None) -> None:
    """Shows `paragraphs` below the options in a subcommand's --help, with their line breaks.

    usage: the script's docstring. It is shown above the options, without the examples of other
    subcommands and the paragraphs that begin with another subcommand's name.
    """
    name = command.prog.split()[-1]
    others = rf"^python \S+ (?!{name} ).*\n|^\n`(?!{name}`)\w+` (.+\n)+"
    command.description = re.sub(others, "", usage, flags=re.M) if usage else command.description
    command.epilog = "\n".join(paragraphs)
    command.formatter_class = argparse.RawDescriptionHelpFormatter


SHARD_BYTES = 10**9


def pack(root: str | Path, out: str | Path, overwrite: bool = False) -> None:
    """Write all files of a data set as shards, which every reader takes in its place."""
    root, out = open_root(root), Path(out)
    skipped: list[str] = []
    files, folders, aliases = walk_with_links(root, skipped)
    if not files:
        raise FileNotFoundError(f"{root}: the folder is missing or empty")
    with locked(out):
        if (out / RECORD).exists():  # not even its own: machines keep copies of its files
            raise ValueError(f"{out} already contains a packed data set: choose another folder")
        outputs = Outputs(out, "pack", (root / file for file in files), overwrite, "folder")
        item = Item("shards", [FILES, RECORD], [5 * "[0-9]" + ".tar"])
        with outputs.staging(item) as stage:  # which moves RECORD in last, as it goes by name
            record = _write_shards(root, files, stage) | ({"links": aliases} if aliases else {})
            if held_out := into_held_out(root, folders):
                record["held_out"] = held_out
            (stage / RECORD).write_text(json.dumps(record), encoding="utf-8")
        outputs.release(item)  # scripts that upload a packed set expect files only
    if skipped:
        fault = f"{out} leaves out the links to folders above the data set ({some_of(skipped)})"
        print(f"WARNING: {fault}: keep the source, {root}, and what it links to")
    else:
        print(f"train with {out} instead of {root}, or with a copy of that folder")


def _write_shards(root: Path, files: list[str], out: Path) -> dict:
    """Returns the counts, and a digest of names and contents, which makes the version unique."""
    digest = hashlib.sha256()
    lines = []
    total = 0
    shards = 0
    waiting = iter(progress_bar(files, "pack", unit="file"))
    while len(lines) < len(files):
        name = f"{shards:05d}.tar"
        shards += 1
        with tarfile.open(out / name, "w") as shard:
            for path in waiting:
                if "\t" in path or "\n" in path:
                    raise ValueError(f"{path!r}: cannot pack tabs or line breaks: rename it")
                data = read_bytes(root / path)
                member = tarfile.TarInfo(path)
                member.size = len(data)
                shard.addfile(member, io.BytesIO(data))
                first = shard.offset - -(-len(data) // tarfile.BLOCKSIZE) * tarfile.BLOCKSIZE
                lines.append(f"{path}\t{name}\t{first}\t{len(data)}\n")
                total += len(data)
                digest.update(f"{lines[-1]}{zlib.crc32(data)}\n".encode())
                if shard.offset >= SHARD_BYTES:
                    break
    (out / FILES).write_text("".join(sorted(lines)), encoding="utf-8", newline="\n")
    return {"files": len(lines), "bytes": total, "shards": shards, "digest": digest.hexdigest()}


def add_pack_and_index(
    add_parser: Callable[..., argparse.ArgumentParser],
    unit: str,
    parents: Sequence[argparse.ArgumentParser] = (),
) -> argparse.ArgumentParser:
    """Adds the commands `pack ROOT OUT` and `index ROOT`. Returns the parser of `index`.

    unit: what is indexed, in the plural. parents: parsers with `root` and how it is read.
    """
    packing = add_parser("pack", help="pack the data set into a few large files")
    packing.add_argument("root")
    packing.add_argument("out")
    add_overwrite(packing)
    indexing = add_parser("index", parents=parents, help=f"rebuild the index of {unit}")
    if not parents:
        indexing.add_argument("root")
    return indexing


def refuse_class(root: str | Path, command: str) -> None:
    """Raises ValueError if `root` is FILE.py:NAME, for a command that needs files."""
    if is_class(root):
        raise ValueError(f"{root}: `{command}` works only on files: pass the class to train.py")


def pack_or_index(args: argparse.Namespace, count: Callable[[], str]) -> bool:
    """Runs `pack` or `index` if that is `args.command`, and returns whether it was.

    count(): lists the data set, and returns its size in words, such as "9 pairs".
    """
    if args.command not in ("pack", "index"):
        return False
    refuse_class(args.root, args.command)
    if args.command == "pack":
        pack(args.root, args.out, args.overwrite)
    else:
        index.keep(args.root)
        print(count())
    return True


def end(problems: Sequence[str], summary: str = "") -> NoReturn:
    """Prints the problems and a last line, and exits: with code 1 if there is a problem."""
    for line in filter(None, [*problems, summary]):
        print(unstaged(line))
    sys.exit(int(bool(problems)))
