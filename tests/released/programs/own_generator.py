"""A data set makes a generator at its first read, to have one in each worker:
own_generator.py OPTIONS
"""

import os
import sys
from pathlib import Path

import numpy as np
from torch.utils.data import get_worker_info


class Dimmed:
    rng = None

    def __len__(self):
        return 50

    def __getitem__(self, index):
        self.rng = self.rng or np.random.default_rng()
        gain = self.rng.uniform(0.5, 1)
        if get_worker_info():
            with open(os.environ["DRAWS"], "a") as file:
                print(get_worker_info().id, gain, file=file)
        image = gain * np.random.default_rng(index).integers(0, 256, (48, 64, 3))
        depth = 2.0 + np.indices((48, 64))[0] / 48
        K = [[60, 0, 31.5], [0, 60, 23.5], [0, 0, 1]]
        return {"image": image.astype(np.uint8), "depth": depth, "intrinsics": K}


if __name__ == "__main__":
    sys.path.insert(0, "")
    from moge import train

    os.environ["DRAWS"] = f"{train.parse(sys.argv[1:]).workspace}.txt"
    sys.argv += [f"data.datasets.0.path={__file__}:Dimmed", "workers=2"]
    train.main()
    workers, draws = np.loadtxt(Path(os.environ["DRAWS"])).T
    assert set(workers) == {0, 1} and len(set(draws)) == len(draws), draws
