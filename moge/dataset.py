"""Training samples of MoGe: random views of the images of several data sets."""

if __name__ == "__main__":  # its commands have moved to tools/data.py
    import runpy

    runpy.run_path(__file__.replace("dataset.py", "tools/data.py"), run_name="__main__")
    raise SystemExit

import difflib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch

from common import data
from common.files.disk import safe_join

from .agreement import check_set
from .augment import AUGMENTATIONS, training_sample
from .readers import read_index, read_instance

# Keys of an entry of `data.datasets`; the shared ones have their defaults in `data`
OWN = ["name", "path", "label_type", "weight", "index", "depth", "depth_unit", "finite_depth_mask"]
SHARED = ["aspect_ratio_range", "center_augmentation", "fov_range_absolute", "fov_range_relative"]
SHARED += ["roll", "image_augmentation"]


class Source:
    """One data set: its instances, and how they are augmented."""

    def __init__(self, entry: dict, section: dict):
        for key in entry:
            if key not in OWN + SHARED:
                near = difflib.get_close_matches(key, OWN + SHARED, 1, 0)[0]
                raise ValueError(f"data.datasets: unknown key '{key}', did you mean '{near}'?")
        for key in ("path", "label_type"):
            if not entry.get(key):
                raise ValueError(f"data.datasets: {entry} needs a {key}")
        options = {key: entry.get(key, section[key]) for key in SHARED}
        for name in options["image_augmentation"]:
            if name not in AUGMENTATIONS:
                known = ", ".join(AUGMENTATIONS)
                raise ValueError(f"unknown image_augmentation '{name}': there are {known}")
        self.root = Path(entry["path"])
        self.name = entry.get("name", self.root.name)
        self.label_type = entry["label_type"]
        self.weight = entry.get("weight", 1.0)
        self.depth = entry.get("depth", "depth.png")
        self.aspect_ratio_range = options.pop("aspect_ratio_range")
        options["clamp_max_depth"] = section["clamp_max_depth"]
        alone = {key: entry.get(key) for key in ("depth_unit", "finite_depth_mask")}
        self.options = options | alone
        names = read_index(self.root, entry.get("index", ".index.txt"))
        self.names = np.array([name.encode() for name in names])  # one block: workers share it

    def check(self) -> str:
        """A line with figures of some instances; ValueError where their depth cannot be right."""
        names = [name.decode() for name in self.names]
        unit = self.options["depth_unit"]
        line = check_set(self.root, names, self.depth, unit, "--data.check false trains")
        return f"{self.name}: {len(names)} images, {line}"


class MoGeDataset:
    """Views of the instances of several data sets; each is a pure function of (seed, key).

    section: the config's `data`. Several sets are drawn from by weight, one is read in epochs.
    """

    def __init__(self, section: dict, seed: int, normals: bool = True):
        entries = [entry for entry in section["datasets"] if entry.get("weight", 1) > 0]
        if not entries:
            raise ValueError("data.datasets: there is no data set, or none with a weight above 0")
        self.sources = [Source(entry, section) for entry in entries]
        self.section = section
        self.samples = section["samples"]
        self.kept: dict[tuple[int, int, int], dict] = {}
        self.seed = seed
        self.normals = normals

    def __len__(self) -> int:
        return sum(len(source.names) for source in self.sources)

    @property
    def label_types(self) -> set[str]:
        return {source.label_type for source in self.sources}

    def source_of(self, position: int) -> Source:
        """The data set that the sample at a position comes from."""
        weights = np.array([source.weight for source in self.sources])
        rng = data.rng(self.seed, position, 1)
        return self.sources[rng.choice(len(weights), p=weights / weights.sum())]

    def size_of(self, positions: range, step: int) -> tuple[int, int]:
        """(width, height) for a step: one of `image_sizes`, or a random area and aspect ratio;
        drawn only once with `data.samples`, or no view would come again.
        """
        sizes = self.section["image_sizes"]
        if self.samples and not sizes:
            positions, step = range(self.samples), 0
        rng = data.rng(self.seed, step, 2)
        if sizes:
            return tuple(sizes[rng.integers(len(sizes))])
        ranges = np.array([self.source_of(p).aspect_ratio_range for p in positions])
        area = rng.uniform(*self.section["area_range"])
        aspect = rng.uniform(ranges.min(), ranges.max())
        return int((area * aspect) ** 0.5), int((area / aspect) ** 0.5)

    def plan(self, cfg, first_step: int, last_step: int) -> Iterator[list[tuple[int, int, int]]]:
        """Keys (position, width, height) of this rank's micro-batches; all ranks use one size."""
        samples = data.samples_a_step(cfg)
        for step in range(first_step, last_step):
            size = self.size_of(range(step * samples, (step + 1) * samples), step)
            for positions in data.plan(cfg, step, step + 1):
                yield [(position, *size) for position in positions]

    def read(self, key: tuple[int, int, int], attempt: int = 0) -> dict:
        """The sample of a key; other attempts take others. With `data.samples` so many repeat."""
        if not self.samples:
            return self.draw(key, attempt)
        position, width, height = key
        key = (data.epoch_item(self.seed, position, self.samples), width, height)
        if key not in self.kept:
            self.kept[key] = self.draw(key, attempt)
        return self.kept[key]

    def draw(self, key: tuple[int, int, int], attempt: int) -> dict:
        """A random view of a random instance, by the key's position."""
        position, width, height = key
        source = self.source_of(position)
        rng = data.rng(self.seed, position, 0, attempt)
        count = len(source.names)
        if len(self.sources) == 1 and attempt == 0:
            item = data.epoch_item(self.seed, position, count)
        else:
            item = int(rng.integers(count))
        for _ in range(5):  # a view that shows no depth would teach nothing
            name = source.names[item].decode()
            instance = read_instance(safe_join(source.root, name), source.depth)
            options = source.options | {"normals": self.normals}
            sample = training_sample(instance, width, height, rng, **options)
            if sample.pop("shows_depth"):
                if self.normals:
                    sample["normal"] = torch.from_numpy(sample["normal"]).half().numpy()
                return sample | {"label_type": source.label_type, "name": f"{source.name}/{name}"}
            item = int(rng.integers(count))
        raise ValueError(f"{source.root}: five views in a row show no depth: check the data set")


def open_data(cfg) -> MoGeDataset:
    """The training images, with normals where a loss asks for them."""
    functions = [entry.get("function") for row in cfg.loss.values() for entry in row.values()]
    return MoGeDataset(cfg.data, cfg.seed, normals="normal_map_loss" in functions)
