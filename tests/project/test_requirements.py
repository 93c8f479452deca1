"""constraints.txt fits the requirements, on every supported Python."""

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from runs import ROOT


def requirements_in(name):
    for line in (ROOT / name).read_text().splitlines():
        if line.startswith("-r "):
            yield from requirements_in(line[3:])
        elif not line.startswith("#"):
            yield Requirement(line)  # which refuses an index


@pytest.mark.rule
@pytest.mark.parametrize("minor", range(10, 16))
def test_the_constraints_pin_every_requirement(minor):
    python = {"python_version": f"3.{minor}", "python_full_version": f"3.{minor}.2"}
    pinned = {}
    for pin in requirements_in("constraints.txt"):
        if not pin.marker or pin.marker.evaluate(python):
            pinned[pin.name] = str(pin.specifier).removeprefix("==")
    for needed in requirements_in("requirements-dev.txt"):
        assert pinned[canonicalize_name(needed.name)] in needed.specifier, "run make constraints"
        assert all(bound.operator == ">=" for bound in needed.specifier)


def test_an_installed_build_for_cuda_12_is_not_replaced():
    """Each build of PyTorch requires its own versions of these two."""
    pinned = {pin.name for pin in requirements_in("constraints.txt")}
    recipe = (ROOT / "Makefile").read_text().split("\nconstraints:")[1].split("\n\n")[0]
    assert "torch" in pinned
    for name in ("cuda-toolkit", "cuda-bindings"):
        assert name not in pinned and f"--no-emit-package {name}" in recipe
