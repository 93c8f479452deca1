"""Python runs this file at its start, in every process that pretended_gpu.py has on its path."""

import cpu_kernels
import replayed_graphs

cpu_kernels.replace_kernels()
replayed_graphs.replace_graphs()
