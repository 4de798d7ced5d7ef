"""The max-throughput answer for complete and interrupted searches, and the reasons why a trial failed."""

import re
from pathlib import Path

import pytest
from fixtures.synthetic_runs import Recipe, as_if_asked, build

from labkit.experiments.max_throughput import findings
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.results.store import Run, read_run

pytestmark = pytest.mark.slow

REASONS = ["p99 1.23e+03 ms", "12345 dropped", "678 failed", "answered 1234/s of 100000/s"]


@pytest.fixture
def search(tmp_path: Path) -> Run:
    """Three trials: one held, one did not, and the third was interrupted."""
    run = build(tmp_path / "runs", Recipe(rounds=3, workloads=("get-user",), offered_per_s=500.0, status="failed"))
    trials = [block for block in run.blocks if block.arm == "primary-only"]
    run = as_if_asked(run, "max-throughput", **MaxThroughput().as_dict())
    run.update(
        blocks=[
            trials[0].with_changes(phase="doubling"),
            trials[1].with_changes(phase="doubling", offered_per_s=1000.0, holds=False, reasons=REASONS),
            trials[2].with_changes(phase="bisection", offered_per_s=700.0, interrupted=True),
        ]
    )
    return run


def rates(run: Run) -> list[tuple[int, str]]:
    return [(round(row.value or 0), row.remark) for row in run.answer.rows if row.measure == "requests/s"]


@pytest.mark.quick
def test_interrupted_search_reports_its_progress_and_an_unknown_result(search: Run) -> None:
    answer = search.answer
    assert answer.says.startswith("Unknown")
    assert re.search("500 requests/s passed.*not yet confirmed", answer.adds)
    assert "not finish" in answer.problems[0]
    assert rates(search) == [(1000, "passed 0 of 1 trial")], "the interrupted trial at 700/s did not fail"
    assert findings.tabulate_results(search)["holds"].tolist() == ["yes", "no", "no"]
    assert findings.tabulate_results(search)["because of"].tolist()[-1] == "interrupted"
    search.update(blocks=search.blocks[-1:])
    assert "no rate passed" in read_run(search.path).answer.adds


def test_completed_search_reports_when_no_rate_was_sustained(search: Run) -> None:
    search.set_status("complete")
    assert "No rate passed" in search.answer.says, "it held once, and was not confirmed"
    assert "no rate passed" in search.answer.problems[-1]
    search.update(blocks=[block.with_changes(holds=False, reasons=["p99 30 ms"]) for block in search.blocks])
    assert read_run(search.path).answer.says.startswith("Not even 500 requests/s")


def test_summary_reports_pass_counts_at_the_maximum_rate_and_the_next_rate(search: Run) -> None:
    search.set_status("complete")
    held, failed, other = search.blocks
    again = [
        held.with_changes(block=9, phase="confirmation"),
        held.with_changes(block=10, phase="confirmation", holds=False),
    ]
    other = other.with_changes(interrupted=False, offered_per_s=700.0, holds=False, reasons=["p99 30 ms"])
    search.update(
        blocks=[held, failed, other, other.with_changes(block=11, holds=True, reasons=[]), *again], found_per_s=500.0
    )
    assert rates(search) == [(500, "passed 2 of 3 trials"), (700, "passed 1 of 2 trials")]
    assert re.search("500 requests/s.*2 of 3.*700/s.*failed", search.answer.heading)
    assert "30 ms" in search.answer.next[1].answer


@pytest.mark.before_release
def test_found_rate_is_a_lower_bound_when_no_higher_rate_failed(search: Run) -> None:
    search.set_status("complete")
    search.update(blocks=search.blocks[:1], found_per_s=500.0)
    assert search.answer.says.startswith("At least 500 ")
    assert search.answer.short.startswith("at least 500")
    assert "`rate_high`" in search.answer.next[1].answer


@pytest.mark.before_release
def test_trials_are_matched_to_the_found_rate_despite_rounding_error(search: Run) -> None:
    search.set_status("complete")
    held, failed, _ = search.blocks
    rate, noted = 7336.032345637371, 7336.032345637372
    unlucky = held.with_changes(block=9, offered_per_s=noted, holds=False)
    trials = [held.with_changes(offered_per_s=noted), failed.with_changes(offered_per_s=8000.0), unlucky]
    search.update(blocks=trials, found_per_s=rate)
    assert rates(search) == [(7336, "passed 1 of 2 trials"), (8000, "passed 0 of 1 trial")]
    assert len(findings.tabulate_main_metrics(search)) == 1


@pytest.mark.before_release
def test_failure_reasons_are_not_truncated_in_the_table(search: Run) -> None:
    assert ", ".join(REASONS) in findings.tabulate_results(search)._repr_html_()


@pytest.mark.before_release
def test_trial_interrupted_during_warm_up_is_left_out_of_the_table(search: Run) -> None:
    (last,) = search.blocks[-1:]
    search.update(blocks=[*search.blocks[:-1], last.with_changes(to_ns=last.warm_until_ns - 1)])
    assert len(findings.tabulate_results(search)) == 2
