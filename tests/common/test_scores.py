"""The table of scores that ends a run."""

import io

import pytest

from common.scores import Measure, run_table


def test_the_table_has_before_after_and_the_baseline():
    percent = Measure("rel", "error", "%", 100)
    row = lambda own, reference: {"own": {"rel": own}, "reference": {"rel": reference}}
    scores, plane = {0: row(0.3, 0.2), 30: row(0.24, 0.21)}, {"name": "plane"} | row(0.4, 0.35)
    assert run_table("20 samples", [percent], scores, 30, plane) == [
        "20 samples",
        "                       before  after  change  plane",
        "error (%) ↓             30.00  24.00  -20.0%  40.00",
        "reference error (%) ↓   20.00  21.00   +5.0%  35.00",
    ]


def test_a_change_of_decibels_is_a_difference():
    psnr = Measure("psnr", "PSNR", "dB", higher_is_better=True)
    scores = {0: {"own": {"psnr": 20.0}}, 90: {"own": {"psnr": 21.5}}}
    assert run_table("", [psnr], scores, 90, {})[2].endswith("20.00  21.50  +1.50 dB")


@pytest.mark.parametrize("encoding", ["ascii", "cp1252"])
def test_words_replace_arrows_that_cannot_be_printed(encoding, monkeypatch):
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(io.BytesIO(), encoding))
    lines = run_table("", [Measure("error", "error", "px")], {10: {"own": {"error": 1.0}}}, 10, {})
    assert lines[2].startswith("error (px), lower is better ") and "".join(lines).isascii()
