"""The weighted mixture of docs/copying.md, as it is printed there."""

import re
import shutil
from collections import Counter

import numpy as np
import pytest
from repetitions import one_of
from runs import ROOT, run
from test_plain import PLAIN, generated, losses, train

SYSTEMS = ("lbm", "stereo", "moge", "pi3")


def example_for(system: str) -> str:
    code = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "copying.md").read_text(), re.S)[2]
    return code.replace("from stereo import", f"from {system} import")


def mixture_of(system: str) -> type:
    names = {"__name__": "example"}
    exec(example_for(system), names)
    return names["Mixture"]


@pytest.fixture
def listing(system, tmp_path, tmp_path_factory):
    """A list of two sets with the weights 3 and 1, of which one has a space in its name."""
    first = generated(tmp_path_factory, system)
    second = shutil.copytree(first, tmp_path / "second set")
    (tmp_path / "sets.txt").write_text(f"{first} 3\n{second} 1\n\n")
    return tmp_path / "sets.txt"


@pytest.mark.parametrize("system", ["stereo"])
def test_the_weights_set_the_shares(system, listing):
    mixture = mixture_of(system)(listing, (64, 96))
    for number, samples in enumerate(mixture.sets):
        samples.load = lambda index, rng, number=number: (number, index)
    rng = np.random.default_rng(0)
    drawn = Counter(mixture.load(0, rng) for _ in range(2000))
    expected = {(0, 0): 750, (0, 1): 750, (1, 0): 250, (1, 1): 250}
    assert dict(drawn) == pytest.approx(expected, rel=0.15)


@pytest.mark.expensive
@pytest.mark.parametrize("system", one_of(SYSTEMS, "stereo"))
def test_it_trains_with_the_full_augmentation_and_resumes(system, listing, tmp_path, monkeypatch):
    monkeypatch.setattr(PLAIN[system], "Samples", mixture_of(system))
    words = listing, tmp_path / "out", "--tiny", "--full_augmentation", "--steps"
    found = losses(train(system, *words, 1).output) + losses(train(system, *words, 2).output)
    assert len(found) == 2 and all(0 < loss < np.inf for loss in found)


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_it_trains_with_workers_that_are_not_forked(system, listing, tmp_path):
    """As on macOS and Windows, and from Python 3.14 on: the samples are pickled."""
    start = f"import multiprocessing, sys; sys.path.append({str(ROOT)!r})\n"
    main = "multiprocessing.set_start_method('spawn', force=True); plain.TINY['workers'] = 1"
    main += "; plain.main()"
    (tmp_path / "mix.py").write_text(start + example_for(system).replace("plain.main()", main))
    output = run(tmp_path / "mix.py", listing, tmp_path / "out", "--tiny", "--steps", 1)
    assert len(losses(output)) == 1
