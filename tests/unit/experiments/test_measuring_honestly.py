"""The measuring-honestly answer reports the run's result, even when the lesson expects another."""

import re

import pandas as pd
import pytest
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import MakeRun, as_if_asked, sample_of

from labkit.analysis import frames
from labkit.experiments.measuring_honestly import findings
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.experiments.measuring_honestly.summary import build_summary_chart
from labkit.results.schema import LoadBlock
from labkit.results.schema.events import ServerStalled
from labkit.results.store import Run, read_run

pytestmark = pytest.mark.slow


@pytest.fixture
def honest(make_run: MakeRun) -> Run:
    """A stall under both loads, 50 users, and two comparisons of a server with itself, each of three pairs."""
    run = make_run(rounds=8, workloads=("get-user",), host_cpu=a_host_cpu(others=0.9, idle=0.0))
    closed, opened, users, _, *others = run._blocks_of(LoadBlock)
    blocks = [
        closed.with_changes(arm="closed loop"),
        opened.with_changes(arm="open, constant rate", vus=None, offered_per_s=1000.0, arrival="constant"),
        users.with_changes(arm="50 users"),
        *(block.with_changes(arm=("A", "A again")[i % 2], round=i // 2) for i, block in enumerate(others)),
    ]
    p = MeasuringHonestly().as_dict()  # type: ignore[call-arg]
    run = as_if_asked(run, "measuring-honestly", **p | {"pairs": 3, "comparisons": 2})
    run.update(blocks=blocks)
    run.set_status("measured")
    for block in blocks[:2]:
        middle = block.warm_until_ns + 10**9
        run.record_event(ServerStalled(node="pg1", from_ns=middle, to_ns=middle + 500_000_000))
    run.set_status("complete")
    return read_run(run.path)


@pytest.mark.quick
def test_sample_run_shows_the_stall_only_under_the_open_loop() -> None:
    answer = sample_of("measuring-honestly").answer
    latency, service, slow, *_ = answer.rows
    assert "hides the stall" in answer.says
    assert (latency.before or 0) < 10 < 200 < (latency.value or 0)
    assert (service.value or 0) < 10
    assert 0 < (slow.before or 0) < (slow.value or 0)


def test_run_with_cpu_interference_reports_the_measured_stall_with_a_warning(honest: Run) -> None:
    answer = honest.answer
    assert "500 ms" in answer.question
    assert [(row.before, row.value) for row in answer.rows if row.label == "stall"] == [pytest.approx((500, 500))]
    assert answer.short_warning == "shared CPU"
    assert "Little's law" not in [doubt.tag for doubt in answer.doubts]


@pytest.mark.parametrize(
    ("closed", "opened", "says"),
    [
        (2.0, 480.0, "A closed loop hides the stall"),
        (490.0, 480.0, "The closed loop did not"),
        (2.0, 3.0, "Neither"),
        (60.0, 480.0, "A closed loop hides most"),
    ],
)
def test_summary_claims_coordinated_omission_only_when_the_closed_loop_hid_the_stall(
    honest: Run, monkeypatch: pytest.MonkeyPatch, closed: float, opened: float, says: str
) -> None:
    figures = frames.headline(honest)
    figures["p99_ms"] = figures["arm"].map({findings.CLOSED_LOOP: closed, findings.OPEN_LOOP: opened})
    monkeypatch.setattr(frames, "headline", lambda _: figures)
    assert honest.answer.says.startswith(says)


@pytest.mark.before_release
def test_summary_is_inconclusive_when_no_stall_was_recorded(honest: Run) -> None:
    honest.record.events = None  # older runs did not count their events
    honest.update(blocks=[b.with_changes(round=3) if b.arm == "A" else b for b in honest._blocks_of(LoadBlock)])
    (honest.path / "events.jsonl").unlink()
    run = read_run(honest.path)
    assert re.search("Inconclusive.*No stall", run.answer.heading)
    assert not run.answer.rows
    drawn = build_summary_chart(run)
    assert drawn is not None
    assert "stall" not in drawn.html()


@pytest.mark.before_release
def test_violation_of_littles_law_gives_a_warning(honest: Run) -> None:
    honest.update(blocks=[b.with_changes(vus=60.0) if b.arm == "50 users" else b for b in honest._blocks_of(LoadBlock)])
    assert re.search("Little's law.*17 %", str(read_run(honest.path).answer.doubts))


@pytest.mark.before_release
@pytest.mark.parametrize(("wrong", "chance"), [(1, True), (30, False)])
def test_excess_false_positives_are_reported_as_too_narrow_intervals(
    honest: Run, monkeypatch: pytest.MonkeyPatch, wrong: int, chance: bool
) -> None:
    same = (
        findings.compare_server_with_itself(honest)
        .iloc[[0] * 40]
        .assign(differs=[True] * wrong + [False] * (40 - wrong))
    )
    monkeypatch.setattr(findings, "compare_server_with_itself", lambda _: same)
    answer = honest.answer.next[-1].answer
    assert f"{wrong} of 40 comparisons" in answer
    assert ("too narrow" not in answer) == chance


@pytest.mark.before_release
def test_detectable_difference_is_half_the_interval_width(honest: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {"relative_low": [-0.02, -0.04, -0.03], "relative_high": [0.02, 0.04, 0.05]}
    monkeypatch.setattr(
        findings, "compare_server_with_itself", lambda _: pd.DataFrame(limits | {"n": 5, "differs": False})
    )
    assert re.search("5 pairs.* 4 % ", honest.answer.notes[0])
