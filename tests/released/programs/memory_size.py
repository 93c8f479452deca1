"""Ends with the memory size that lbm/eval.py uses: python memory_size.py OPTIONS"""

import sys

sys.path.insert(0, "")
from lbm import eval as evaluation


def report(args, device, memory_size, *others):
    print(memory_size)
    sys.exit()


evaluation.open_model = report
evaluation.main()
