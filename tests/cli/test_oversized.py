"""A size that cannot fit into memory is refused in one line, which names the option at fault."""

import pytest
from runs import script
from systems import tiny_data

from synth.__main__ import main as synth
from synth.meshes import read_mesh


@pytest.mark.parametrize(
    "words, option",
    [
        ("moge --size 10000000x10000000", "--size"),
        ("lbm --frames 10000000000000", "--frames"),
        ("lbm --val_frames 10000000000000", "--val_frames"),
    ],
)
def test_synth_refuses_before_it_writes(words, option, tmp_path):
    with pytest.raises(SystemExit, match=f"GB of memory.*lower .*{option}"):
        synth([*words.split(), str(tmp_path / "out")])
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("form", ["ascii", "binary_little_endian"])
def test_a_ply_header_that_claims_too_much(form, tmp_path):
    header = f"ply\nformat {form} 1.0\nelement vertex 4000000000\n"
    header += "".join(f"property float {axis}\n" for axis in "xyz")
    (tmp_path / "a.ply").write_text(f"{header}end_header\n0 0 0\n")
    with pytest.raises(ValueError, match=r"a\.ply: its header claims 4,000,000,000 vertices"):
        read_mesh(tmp_path / "a.ply")


@pytest.mark.expensive
@pytest.mark.parametrize(
    "words",
    [
        "lbm/infer.py demo/clip --memory_size 1000000000000",
        "lbm/export.py --memory_size 1000000000000",
        "moge/infer.py demo/cup.jpg --num_tokens 100000000000000",
        "stereo/infer.py demo/left.jpg demo/right.jpg --max_disp 3200000000000",
        "stereo/infer.py demo/left.jpg demo/right.jpg --scale 1 --max_disp 3200000000000",
    ],
)
def test_a_script_names_the_option(words, tmp_path):
    output = script(*words.split(), "--checkpoint", "small", "--out", tmp_path / "a.onnx", code=2)
    error = output.splitlines()[-1]
    assert error.startswith("error: ") and f"lower {words.split()[-2]}" in error


def test_moge_s_evaluation_names_the_option(tmp_path_factory):
    words = "--data", tiny_data(tmp_path_factory, "moge"), "--num_tokens", 10**14
    error = script("moge/eval.py", *words, "--checkpoint", "small", code=2).splitlines()[-1]
    assert error.startswith("error: ") and "lower --num_tokens" in error
