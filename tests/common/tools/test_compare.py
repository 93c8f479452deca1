"""common/tools/compare.py: several checkpoints on the same samples."""

import csv
import json
import math
import weakref
from argparse import ArgumentParser, Namespace

import numpy as np
import pytest
from scipy import stats

from common.scores import Measure, Result
from common.tools.compare import Run, add_checkpoints, compare, named_checkpoints, report
from common.tools.compare import score_each, table

MEASURES = [Measure("error", "error", "%", 100)]


def result(*errors: float) -> Result:
    """Its mean leaves out what is not finite, as a careless eval.py would."""
    finite = [error for error in errors if math.isfinite(error)]
    samples = {str(number): {"error": error} for number, error in enumerate(errors)}
    return Result({"error": float(np.mean(finite))}, samples)


def compared(first, second, units=None) -> dict:
    return compare(MEASURES, {"a": result(*first), "b": result(*second)}, "image", units)


def error_by_scipy(first, second) -> float:
    return np.mean(second - first) / stats.ttest_rel(second, first).statistic


# ------------------------------------------------------------------------------ differences


def test_the_standard_error_is_that_of_the_paired_t_test():
    first, second = np.random.default_rng(0).random((2, 9))
    found = compared(first, second)
    expected = {"difference": np.mean(second - first)}
    expected["standard_error"] = error_by_scipy(first, second)
    assert found["differences"] == {"b": {"error": pytest.approx(expected, rel=1e-12)}}
    assert (found["samples"], found["units"]) == (9, 9)


def test_sequences_are_the_units_of_the_standard_error():
    first, second = np.random.default_rng(0).random((2, 9))
    found = compared(first, second, dict(zip("01234567", "xxxxxyyz", strict=True)))
    means = [np.array([it.mean() for it in np.split(row, [5, 7, 8])]) for row in (first, second)]
    expected = {"difference": np.mean(second - first), "standard_error": error_by_scipy(*means)}
    assert found["differences"]["b"]["error"] == pytest.approx(expected, rel=1e-12)
    assert (found["samples"], found["units"]) == (9, 4)
    assert "4 sequences" in table("", MEASURES, found)


@pytest.mark.parametrize("count", [1, 3])
def test_a_single_unit_has_no_standard_error(count):
    found = compared([1, 2, 3][:count], [2, 4, 3][:count], dict.fromkeys("012", "video"))
    assert found["differences"]["b"]["error"]["difference"] == 1
    assert math.isnan(found["differences"]["b"]["error"]["standard_error"])
    assert "±" not in table("", MEASURES, found)


def test_a_checkpoint_beside_itself_differs_by_exactly_0():
    found = compared([0.1, 0.7, 0.3], [0.1, 0.7, 0.3])
    assert found["differences"]["b"]["error"] == {"difference": 0, "standard_error": 0}


@pytest.mark.parametrize("failed", [math.nan, math.inf])
@pytest.mark.parametrize("label", "ab")
def test_failing_on_the_hardest_sample_does_not_look_better(failed, label):
    rows = {"a": [1, 2, 9], "b": [1, 2, 9]} | {label: [1, 2, failed]}
    found = compared(*rows.values())
    means = {name: it["error"] for name, it in found["means"].items()}
    assert math.isnan(means.pop(label)) and list(means.values()) == [4]
    assert all(map(math.isnan, found["differences"]["b"]["error"].values()))
    assert sorted(table("", MEASURES, found).splitlines()[1].split()[3:]) == ["-", "-", "400.0"]


def test_a_sample_without_ground_truth_enters_no_difference():
    found = compared([1, 2, math.nan], [2, 5, math.nan])
    assert found["differences"]["b"]["error"] == pytest.approx(
        {"difference": 2, "standard_error": 1}
    )


@pytest.mark.parametrize("rows", [([1, 2, 9], [1, 2]), ([1, 2], [1, 2, 9])])
def test_a_sample_that_one_checkpoint_lacks_is_refused(rows):
    with pytest.raises(ValueError, match=r"a and b .* image 2"):
        compared(*rows)


def test_the_table_has_means_differences_and_counts():
    found = compared([0.1, 0.2], [0.2, 0.5])
    lines = table("rooms", MEASURES, found, {"flat": {"error": 0.9}}).splitlines()
    assert lines[0] == "rooms" and lines[1].split() == ["flat", "a", "b", "b", "-", "a"]
    assert lines[2].split()[3:] == ["90.00", "15.00", "35.00", "+20", "±", "10"]
    assert lines[3].split() == ["images", "2", "2", "2"]


def test_the_table_of_one_checkpoint_has_its_count():
    lines = table("", MEASURES, compare(MEASURES, {"a": result(1, 2)}, "image")).splitlines()
    assert [line.split()[-1] for line in lines] == ["a", "150.0", "2"]


# ------------------------------------------------------------------------------ checkpoints


def parsed(words: str) -> Namespace:
    parser = ArgumentParser()
    add_checkpoints(parser)
    return parser.parse_args(words.split())


@pytest.mark.parametrize(
    "names, labels",
    [
        (["x/a.pt", "small"], ["a", "small"]),
        (["x/best.pt", "y/best.pt", "base"], ["x/best.pt", "y/best.pt", "base"]),
        (["lr0.1", "lr0.2"], ["lr0.1", "lr0.2"]),
        (["x/run:2", "x/run:4"], ["run:2", "run:4"]),
        (["x/a.pt"] * 3, ["a", "a (2)", "a (3)"]),
        (["x/a.pt", "y/a.pt", "x/a.pt"], ["x/a.pt", "y/a.pt", "x/a.pt (3)"]),
    ],
)
@pytest.mark.parametrize("between", [" ", " --checkpoint "])
def test_each_checkpoint_has_a_label_of_its_own(names, labels, between):
    named = named_checkpoints(parsed(f"--checkpoint {between.join(names)}"), str)
    assert list(named.items()) == list(zip(labels, names, strict=True))


def test_the_default_is_base_and_one_checkpoint_is_not_loaded_twice():
    assert named_checkpoints(parsed(""), pytest.fail) == {"base": "base"}


def test_a_wrong_name_is_refused_at_once():
    with pytest.raises(KeyError, match="typo"):
        named_checkpoints(parsed("--checkpoint base typo"), {"base": 0}.__getitem__)


def test_one_network_is_alive_at_a_time():
    alive = weakref.WeakSet()
    others = []

    class Network:
        def __init__(self, *_):
            others.append(len(alive))
            alive.add(self)
            self.hook = self  # a cycle, which only the collector frees

    args = parsed("--checkpoint a b c")
    score_each(args, named_checkpoints(args, Network), lambda *_: bool(Network()))
    assert others == [0] * 6


def test_settings_of_one_checkpoint_do_not_reach_the_next():
    def score(label, own):
        own.settings.append(own.checkpoint)
        return own.settings

    args = Namespace(checkpoint=["x/a.pt", "x/b.pt"], settings=[])
    assert score_each(args, named_checkpoints(args, str), score) == {
        "a": ["x/a.pt"],
        "b": ["x/b.pt"],
    }


# ------------------------------------------------------------------------------ files


def run_of(label: str, error: float, benchmark=None) -> Run:
    rows = [{"method": "flat", "error": 9}, {"method": label, "error": error}]
    return Run({"weights": label, "mean": {"error": error}}, rows, benchmark)


def written(folder, runs, found) -> tuple[dict, list[dict]]:
    report([folder / "out.json", None, folder / "out.csv"], runs, {"rooms": found})
    rows = csv.DictReader((folder / "out.csv").read_text().splitlines())
    return json.loads((folder / "out.json").read_text()), list(rows)


def test_the_files_of_one_checkpoint_have_no_comparison(tmp_path):
    content, rows = written(tmp_path, {"a": run_of("a", 1)}, {})
    assert content == {"weights": "a", "mean": {"error": 1}}
    assert rows == [{"method": "flat", "error": "9"}, {"method": "a", "error": "1"}]


def test_the_files_have_all_of_each_checkpoint(tmp_path):
    runs = {"a": run_of("a", 1), "b": run_of("b", 3)}
    content, rows = written(tmp_path, runs, compared([1], [3]))
    assert content["checkpoints"] == {label: run.content for label, run in runs.items()}
    difference = {"difference": 2, "standard_error": None}
    assert content["comparison"]["rooms"]["differences"] == {"b": {"error": difference}}
    assert [tuple(row.values()) for row in rows] == [("flat", "9"), ("a", "1"), ("b", "3")]


def test_each_checkpoint_has_its_own_result_on_a_benchmark(tmp_path, capsys):
    shared = {"name": "nyu", "title": "NYU", "scored": 1, "expected": 1, "unit": "images"}
    shared |= {"scores": {}, "published": {}, "notes": []}
    results = {it: shared | {"checkpoint": it, "deviations": [f"size of {it}"]} for it in "ab"}
    runs = {label: run_of(label, 1, result) for label, result in results.items()}
    content, rows = written(tmp_path, runs, {})
    assert {label: it["benchmark"] for label, it in content["checkpoints"].items()} == results
    assert [row["deviations"] for row in rows[1:]] == ["size of a", "size of b"]
    printed = capsys.readouterr().out
    assert "--checkpoint a" in printed and "--checkpoint b" in printed
