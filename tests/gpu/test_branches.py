"""What the networks do differently on a GPU gives the results of their plain code.

The checks are in support/gpu_branches.py, and run on the pretended GPU.
"""

import pytest
from repetitions import long_only
from runs import run

NETWORKS = ("moge_v1", "moge_v2", "pi3_block", "pi3x_head", "unet", "autoencoder")


def program(*words: str) -> None:
    print(run("tests/support/gpu_branches.py", *words, gpu="h100"))


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*NETWORKS, *long_only("stereo")])
def test_outputs_and_gradients_are_those_of_the_plain_branch(name):
    program("equals_the_plain_branch", name, "float32", "bfloat16", "float16")


@pytest.mark.expensive
@pytest.mark.parametrize(
    "check",
    [
        "stereo_trains_its_batch_norms_alike",
        "a_single_pair_stays_channels_last",
        "gets_the_fast_kernels",
        "group_norm_is_pytorchs",
        "volume_norm_is_pytorchs",
        "norms_have_forward_derivatives_and_traces",
        "small_parts_are_as_on_a_cpu",
        "attention_stays_within_the_grid",
        "large_factors_are_resized_on_the_cpu",
    ],
)
def test_on_the_gpu(check):
    program(check)
