"""What is said of a search for the highest rate that was cut off, and of why a trial failed."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from fix_runs import Recipe, as_if_asked, build

from labkit.experiments.max_throughput import findings
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.results.store import Run, read_run

REASONS = ["p99 1.23e+03 ms", "12345 dropped", "678 failed", "answered 1234/s of 100000/s"]


@pytest.fixture
def search(tmp_path: Path) -> Run:
    """Three trials: one held, one did not, and the third was interrupted."""
    run = build(tmp_path / "runs", Recipe(rounds=3, workloads=("get-user",), offered_per_s=500.0, status="failed"))
    trials = [block for block in run.blocks if block.arm == "primary-only"]
    run = as_if_asked(run, "max-throughput", **MaxThroughput().as_dict())
    run.update(
        blocks=[
            trials[0].changed(phase="doubling"),
            trials[1].changed(phase="doubling", offered_per_s=1000.0, holds=False, reasons=REASONS),
            trials[2].changed(phase="bisection", offered_per_s=700.0, interrupted=True),
        ]
    )
    return run


def rates(run: Run) -> list[tuple[int, str]]:
    return [(round(row.value or 0), row.remark) for row in run.answer.rows if row.measure == "requests/s"]


def test_a_search_that_was_cut_off_says_how_far_it_came_and_not_that_nothing_held(search: Run) -> None:
    said = search.answer
    assert said.says.startswith("Unknown")
    assert re.search("500 requests/s held.*not confirmed", said.adds)
    assert "not finish" in said.problems[0]
    assert rates(search) == [(1000, "held in 0 of 1 trial")], "the interrupted trial at 700/s did not fail"
    assert findings.table(search)["holds"].tolist() == ["yes", "no", "no"]
    assert findings.table(search)["because of"].tolist()[-1] == "interrupted"
    search.update(blocks=search.blocks[-1:])
    assert "no rate held" in read_run(search.path).answer.adds


def test_one_that_came_to_its_end_without_a_rate_says_that_none_held(search: Run) -> None:
    search.mark("complete")
    assert "No rate held" in search.answer.says, "it held once, and was not confirmed"
    assert "no rate held" in search.answer.problems[-1]
    search.update(blocks=[block.changed(holds=False, reasons=["p99 30 ms"]) for block in search.blocks])
    assert read_run(search.path).answer.says.startswith("Not even 500 requests/s")


def test_a_rate_held_in_so_many_of_its_trials_and_the_next_one_in_so_few(search: Run) -> None:
    search.mark("complete")
    held, failed, other = search.blocks
    again = [held.changed(block=9, phase="confirmation"), held.changed(block=10, phase="confirmation", holds=False)]
    other = other.changed(interrupted=False, offered_per_s=700.0, holds=False, reasons=["p99 30 ms"])
    search.update(
        blocks=[held, failed, other, other.changed(block=11, holds=True, reasons=[]), *again], found_per_s=500.0
    )
    assert rates(search) == [(500, "held in 2 of 3 trials"), (700, "held in 1 of 2 trials")]
    assert re.search("500 requests/s.*2 of 3.*700/s failed", search.answer.heading)
    assert "30 ms" in search.answer.next[1].answer


def test_where_no_higher_rate_failed_the_rate_is_a_lower_limit(search: Run) -> None:
    search.mark("complete")
    search.update(blocks=search.blocks[:1], found_per_s=500.0)
    assert search.answer.says.startswith("At least 500 ")
    assert search.answer.short.startswith("at least 500")
    assert "`rate_high`" in search.answer.next[1].answer


def test_a_rate_is_found_again_although_its_trials_noted_it_with_an_error_of_rounding(search: Run) -> None:
    search.mark("complete")
    held, failed, _ = search.blocks
    rate, noted = 7336.032345637371, 7336.032345637372
    unlucky = held.changed(block=9, offered_per_s=noted, holds=False)
    trials = [held.changed(offered_per_s=noted), failed.changed(offered_per_s=8000.0), unlucky]
    search.update(blocks=trials, found_per_s=rate)
    assert rates(search) == [(7336, "held in 1 of 2 trials"), (8000, "held in 0 of 1 trial")]
    assert len(findings.headline(search)) == 1


def test_the_reasons_of_a_trial_are_shown_whole(search: Run) -> None:
    assert ", ".join(REASONS) in findings.table(search)._repr_html_()


def test_interrupted_before_its_warm_up_was_over_a_trial_has_no_figures(search: Run) -> None:
    (last,) = search.blocks[-1:]
    search.update(blocks=[*search.blocks[:-1], last.changed(to_ns=last.warm_until_ns - 1)])
    assert len(findings.table(search)) == 2
