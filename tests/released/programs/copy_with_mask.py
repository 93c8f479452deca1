"""A run of 0.10 is resumed by a copy of its train.py, on a class whose `valid_mask` was only an
extra key: copy_with_mask.py OPTIONS, in a folder with moge/my_train.py
"""

import sys

import numpy as np


class Masked:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        image = np.random.default_rng(index).integers(0, 256, (48, 64, 3), np.uint8)
        rows = np.indices((48, 64))[0]
        K = [[60, 0, 31.5], [0, 60, 23.5], [0, 0, 1]]
        return {"image": image, "depth": 2 + rows / 48, "intrinsics": K, "valid_mask": rows < 24}


if __name__ == "__main__":
    sys.path.insert(0, "")
    from moge import my_train

    total_loss = my_train.total_loss
    known = []

    def noting(out, batch, table):
        known.append(batch["depth"].isfinite().float().mean().item())
        return total_loss(out, batch, table)

    my_train.total_loss = noting
    sys.argv.append(f"data.datasets=[{{path: '{__file__}:Masked', label_type: synthetic}}]")
    my_train.main()
    assert known and min(known) > 0.9, known
