"""The rule of the data check: a run is stopped only on proof."""

import math

import pytest

from common import verdict
from common.files import tables
from common.tools import check
from common.verdict import Finding

WRONG = Finding("", 0.1, "depth is 5 times too large", "depth_scale=5000", proven=True)
RIGHT = Finding("", 0.9)


def scenes(finding_of):
    return lambda items: [finding_of(item)._replace(name=f"s{item}") for item in items]


def decide(count, finding_of, way_out="check=false"):
    return verdict.decide(verdict.sample(count, scenes(finding_of)).values(), way_out)


def test_proof_needs_a_bad_fit_a_good_reading_and_enough_points():
    assert verdict.proves(0.1, 0.9, 100)
    assert not verdict.proves(0.6, 0.99, 100)
    assert not verdict.proves(0.1, 0.7, 100)
    assert not verdict.proves(0.1, 0.9, 10)
    assert not verdict.proves(math.nan, 0.9, 100)


@pytest.mark.parametrize("count", [1, 5, 12, 100_000])
def test_a_fault_of_all_scenes_stops_with_its_remedy(count):
    with pytest.raises(ValueError, match=r"too large: set depth_scale=5000 \(check=false"):
        decide(count, lambda _: WRONG)


def test_scenes_come_from_the_whole_set_and_more_after_a_suspicion():
    drawn = verdict.sample(800, scenes(lambda _: RIGHT))
    assert [item // 100 for item in drawn] == list(range(8))
    more = verdict.sample(800, scenes(lambda item: WRONG if item == min(drawn) else RIGHT))
    assert len(more) == 16 and set(drawn) < set(more)
    assert sorted(verdict.sample(10, scenes(lambda _: RIGHT), run=4)) == list(range(10))


def test_a_few_bad_scenes_are_named_without_an_order():
    drawn = list(verdict.sample(100, scenes(lambda _: RIGHT)))
    (line,) = decide(100, lambda item: WRONG if item in drawn[:2] else RIGHT)
    assert line.startswith(
        f"WARNING: 2 of 16 checked samples may be wrong: s{drawn[0]}, s{drawn[1]}: "
    )
    assert "set " not in line


@pytest.mark.parametrize(
    "is_bad", [lambda i: i % 2, lambda i: not i % 2, lambda i: i < 50, lambda i: 25 <= i < 75]
)
def test_a_set_that_is_half_bad_gets_a_warning(is_bad):
    (line,) = decide(100, lambda item: WRONG if is_bad(item) else RIGHT)
    assert line.startswith("WARNING") and " of 16 " in line


@pytest.mark.parametrize(
    "finding_of",
    [
        lambda _: WRONG._replace(proven=False),  # a guess, however often it is made
        lambda i: WRONG._replace(setting=f"depth_scale={2**i}"),  # each needs another remedy
        lambda i: WRONG if i < 2 else Finding(""),  # most scenes are no evidence
    ],
)
def test_no_proof_is_a_warning(finding_of):
    assert decide(8, finding_of)[0].startswith("WARNING")


def test_fitted_numbers_may_differ_a_little_and_scenes_without_evidence_do_not_count():
    fitted = lambda i: WRONG._replace(setting=f"depth_scale={4900 + 20 * i}")
    with pytest.raises(ValueError, match="found in 5 of 8 checked"):
        decide(8, lambda i: fitted(i) if i < 5 else Finding(""))


def test_a_benchmark_is_neither_refused_nor_corrected():
    (line,) = decide(8, lambda _: WRONG, way_out="")
    assert line.endswith("s4 and 3 more: depth is 5 times too large")


def test_an_exception_is_a_warning():
    failed = verdict.guard("s0", lambda: [][0])
    (warning,) = verdict.decide([failed], "check=false")
    assert warning.startswith(f"WARNING: could not check s0: list index out of range ({__file__}:")


@pytest.mark.parametrize("workers", [1, 2])
def test_all_scenes_are_examined_and_the_bad_ones_listed(tmp_path, workers):
    scope = check.Scope(True, workers, tmp_path / "bad.txt")
    examine = scenes(lambda item: WRONG if item in (3, 57) else RIGHT)
    findings = check.examine(100, examine, scope, together=7)
    names = [f"s{item}" for item in range(100)]
    lines = check.report(findings, {9: "s9: unreadable"}, scope, names.__getitem__)
    assert [line.split(":")[0] for line in lines] == ["s3", "s9", "s57"]
    assert set(range(100)) - set(tables.kept_rows(names, scope.exclude)) == {3, 9, 57}
    with pytest.raises(ValueError, match=r"bad.txt excludes all 2 scenes"):
        tables.kept_rows(["s3", "s9"], scope.exclude)
