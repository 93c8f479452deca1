"""ScanNet, CO3Dv2, Hypersim and the layouts WAI and VGGT-Omega, as training takes them."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
from numpy.random import Generator

from common.errors import plural
from common.files import storage
from common.files.depth import map_matrix
from common.files.disk import blame
from common.files.frames import list_frames
from common.files.images import read_image, read_png16
from common.files.tables import read_pose
from common.rgbd import co3d, hypersim, scannet
from common.rgbd import scenes as layouts
from common.rgbd.frames import Frame
from common.rgbd.scenes import inside, read_omega, read_wai

from .. import sampling
from ..augment import plan_crop

Near = Callable[[int], np.ndarray]  # a frame -> those that see the same, the nearest first

# Sets of the WAI layout whose depth is smooth enough for normals.
SMOOTH = "blendedmvs dynamicreplica eth3d scannetppv2 spring tav2_wb unrealstereo4k".split()
# Rendered ones with skies and far planes, of which depth counts up to 80 m.
FAR = ("mvs_synth", "paralleldomain4d", "sailvos3d", "spring", "tav2_wb", "unrealstereo4k")
Z_FAR = 80.0
OVERLAP = 0.25  # of two views that count as neighbours


class ScanNet(sampling.Reader, scannet.ScanNet):
    """Rooms filmed by hand."""

    z_far = 80.0
    choose = staticmethod(sampling.scannet_frames)

    def every_frame(self, item: int) -> list[int]:
        images = list_frames(self.sequences[item] / "color", (".jpg",))
        return list(range(1 + max((int(image.stem) for image in images), default=-1)))

    def posed_image(self, item: int, number: int) -> tuple[np.ndarray, np.ndarray]:
        folder = self.sequences[item]
        image = read_image(folder / "color" / f"{number}.jpg", oriented=False)
        return image, read_pose(folder / "pose" / f"{number}.txt")


class CO3D(sampling.Reader, co3d.CO3D):
    """Objects that a camera circles. mask_bg: leave out all else: on, off or rand, at random."""

    has_normals = False
    metres = False  # its lengths have no unit
    choose = staticmethod(sampling.co3d_frames)

    def __init__(
        self, root: str | Path, split: str = "train", mask_bg: str = "rand", curated: bool = False
    ):
        if mask_bg not in ("on", "off", "rand"):
            raise ValueError(f"mask_bg is {mask_bg!r}, it must be on, off or rand")
        super().__init__(root, split, curated)
        self.mask_prob = {"on": 1.0, "off": 0.0, "rand": 0.5}[mask_bg]

    def unlisted(self) -> list[str]:
        """The downloaded categories that the published lists leave out, if there are any lists."""
        listed = {path.name.rpartition("_")[0] for path in self.published_lists()}
        others = [name for name in storage.list_folders(self.root) if listed and name not in listed]
        return [it for it in others if storage.is_file(self.root / it / "frame_annotations.jgz")]

    def posed_image(self, item: int, number: int) -> tuple[np.ndarray, np.ndarray]:
        image, _, pose = self.view(item, number)
        return image, pose

    def frame(self, item: int, number: int) -> Frame:
        frame = super().frame(item, number)
        if not self.mask_prob:
            return frame
        file = Path(self.usable(item)[number][0]).with_suffix(".png")
        mask = read_png16(self.sequences[item] / "masks" / file)[0]
        if mask.shape != frame.depth.shape:
            raise ValueError(f"{self.sequences[item]}/masks/{file}: size differs from depth")
        return frame._replace(foreground=mask / 255 > 0.1)


class Hypersim(sampling.Reader, hypersim.Hypersim):
    """Rendered rooms. The split "test" is the official val, as training selects weights on it.

    Scenes whose lens is tilted too far for a crop around the principal point are skipped.
    """

    metres = True
    is_centred = False  # many of its lenses are shifted or tilted
    choose = staticmethod(sampling.tartanair_frames)  # the camera turns fast

    def __init__(self, root: str | Path, split: str = "train"):
        super().__init__(root, "val" if split == "test" else split)
        kept = [item for item in range(len(self)) if self._can_crop(item)]
        if len(kept) < len(self):
            count = plural(len(self) - len(kept), "sequence")
            line = f"{root}: skipped {count} whose principal point is too close to a border"
            if not kept:
                raise (ValueError if split == "train" else FileNotFoundError)(line)
            self.left_out = "; ".join(filter(None, (self.left_out, line)))
            self.keep(kept)

    def _can_crop(self, item: int) -> bool:
        size = 1024, 768
        intrinsics = self.camera_of(item, *size).intrinsics
        try:
            plan_crop(size, intrinsics, size)
        except ValueError:
            return False
        return True


class Scenes(sampling.Reader):
    """Posed scenes. scenes, test_scenes: files with the names of those of a split, see
    `common.rgbd.scenes.read_names`. z_far: depth from there on is not used; 0: all is. The other
    options are those of the layout.
    """

    def __init__(
        self,
        root: str | Path,
        split: str = "train",
        scenes: str | None = None,
        test_scenes: str | None = None,
        z_far: float | None = None,
        has_normals: bool | None = None,
        **options,
    ):
        super().__init__(root, (split == "test" and test_scenes) or scenes, **options)
        self.z_far = z_far
        self.has_normals = has_normals


class WAI(Scenes, layouts.WAI):
    """Scenes of the WAI layout. z_far, metres: None: see FAR. has_normals: None: see SMOOTH."""

    fewest = 2
    section = "wai"
    settable = ("half_pixel",)
    choose = staticmethod(sampling.video_frames)  # where nothing is known of what frames see

    def with_normals(self, item: int) -> bool:
        return self.dataset(item) in SMOOTH if self.has_normals is None else self.has_normals

    def in_metres(self, item: int) -> bool:
        return self.is_metric(item) if self.metres is None else self.metres

    def frame(self, item: int, number: int) -> Frame:
        frame = super().frame(item, number)
        if self.z_far is None and self.is_metric(item) and self.dataset(item) in FAR:
            frame.depth[frame.depth >= Z_FAR] = 0
        return frame

    def draw(self, rng: Generator, item: int, usable: list[int], count: int) -> list[int]:
        near = self.neighbours(item)
        if near is None:
            return super().draw(rng, item, usable, count)
        return covisible_frames(rng, near, usable, count)

    def neighbours(self, item: int) -> Near | None:
        """Which frames see the same as a given one, most first; None: the scene does not say."""
        folder = self.sequences[item]
        meta = read_wai(folder)
        with blame(folder / "scene_meta.json"):
            entry = meta.get("scene_modalities", {}).get("pairwise_covisibility")
            path = inside(folder, entry["scene_key"]) if entry else find_covisibility(folder)
        if path is None:
            return None
        share = map_matrix(path)
        count = len(meta["frames"])
        if share.shape != (count, count):
            raise ValueError(f"{path}: shape {share.shape} does not match {count} frames")

        def near(frame: int) -> np.ndarray:
            overlap = (share[frame] + share[:, frame]) / 2 / (share[frame, frame] + 1e-8)
            overlap[frame] = 0
            order = np.argsort(-overlap, kind="stable")
            return order[overlap[order] > OVERLAP]

        return near


class VGGTOmega(Scenes, layouts.VGGTOmega):
    """VGGT-Omega's training layout. frame_window: from how many the next view is drawn."""

    metres = False

    def __init__(self, root: str | Path, *splits: str | None, frame_window: int = 80, **options):
        super().__init__(root, *splits, **options)
        self.frame_window = frame_window

    def draw(self, rng: Generator, item: int, usable: list[int], count: int) -> list[int]:
        if len(usable) < len(self.numbers(item)):  # the ranking would lead to the others too
            return [usable[it] for it in sampling.video_frames(rng, len(usable), count)]
        return ranked_frames(rng, self.neighbours(item), len(usable), count, self.frame_window)

    def neighbours(self, item: int) -> Near:
        """Which frames are nearest to a given one, by ranking.npy, or by number without it."""
        folder = self.sequences[item]
        count = len(read_omega(folder).names)
        path = folder / "ranking.npy"
        if not storage.is_file(path):
            return lambda frame: np.argsort(np.abs(np.arange(count) - frame), kind="stable")[1:]
        ranking = map_matrix(path)
        if len(ranking) != count or ranking.dtype.kind not in "iu":
            raise ValueError(f"{path}: {ranking.dtype} {ranking.shape} cannot rank {count} frames")

        def near(frame: int) -> np.ndarray:
            row = ranking[frame]
            if row[0] != frame or row.min() < 0 or row.max() >= count:
                raise ValueError(f"{path}: row {frame} is not a valid frame ranking")
            return row[1:]

        return near


def find_covisibility(folder: Path) -> Path | None:
    """The matrix that says how much of a frame others see, where no entry names it."""
    above = folder / "covisibility"
    versions = [above / name for name in storage.list_folders(above)]
    files = [version / name for version in versions for name in storage.list_files(version)]
    return next((file for file in files if file.name.startswith("pairwise_covisibility--")), None)


def covisible_frames(rng: Generator, near: Near, usable: list[int], count: int) -> list[int]:
    """A random walk from any usable frame to others that see the same, as in map-anything: no frame
    twice, back a step where there is none left. Of up to five walks the longest counts; what it
    lacks are repetitions. ValueError where no frame sees what another does.
    """
    longest = []
    for _ in range(5):
        trail = [int(rng.choice(usable))]
        walk = list(trail)
        while trail and len(walk) < count:
            following = near(trail[-1])
            following = following[np.isin(following, usable) & ~np.isin(following, walk)]
            if len(following):
                trail.append(int(rng.choice(following)))
                walk.append(trail[-1])
            else:
                trail.pop()
        longest = max(longest, walk, key=len)
        if len(longest) == count:
            return longest
    if len(longest) < 2:
        raise ValueError("no two frames of the scene overlap")
    return longest + sampling.draw(rng, np.array(longest), count - len(longest)).tolist()


def ranked_frames(rng: Generator, near: Near, n: int, count: int, window: int) -> list[int]:
    """A walk from any of n frames to one of the `window` next ones of the last frame, as in
    VGGT-Omega: one time in ten of half as many more; the r-th has a weight of r^(count / 128). No
    frame twice, while there are others.
    """
    walk = [int(rng.integers(n))]
    while len(walk) < count:
        reach = int(1.5 * window) if rng.random() < 0.1 else window
        nearest = near(walk[-1])[:reach]
        weights = np.arange(1, len(nearest) + 1) ** (count / 128)
        unseen = ~np.isin(nearest, walk)
        if unseen.any():
            weights = weights * unseen
        walk.append(int(rng.choice(nearest, p=weights / weights.sum())))
    return walk
