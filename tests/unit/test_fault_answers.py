"""The answers of durability-matrix, quorum-commit and promotion-crash claim no more than was measured."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import pytest
from fix_records import COUNTS, a_host_cpu
from fix_runs import sample_of
from hypothesis import given
from hypothesis import strategies as st

from labkit.analysis.answers import paired_changes, plain_text
from labkit.experiments import catalogue
from labkit.experiments.durability_matrix import findings as durability
from labkit.experiments.quorum_commit import findings as quorum
from labkit.experiments.quorum_commit.answer import describe_cost
from labkit.results.schema import AttemptBlock, Block, CostBlock, RowCounts, TrialBlock
from labkit.results.store import Run

MATRIX, QUORUM, CRASH = "durability-matrix", "quorum-commit", "promotion-crash"
WAITS: dict[str, Any] = {"mode": "ANY 1", "level": "on"}
LOSES: dict[str, Any] = {"verdict": "false", "counts": RowCounts(**COUNTS | {"lost": 7})}
BUSY: dict[str, Any] = {"host_cpu": a_host_cpu(others=0.9, idle=0.0), "disturbed": True}


def sample(experiment: str, blocks: Sequence[Block] | None = None, **parameters: Any) -> Run:
    """The shipped run of an experiment; in memory it has these blocks and parameters."""
    run = sample_of(experiment)
    run.record.parameters |= parameters
    if blocks is not None:
        run.record.blocks = list(blocks)
    return run


def matrix(*facts: dict[str, Any], **parameters: Any) -> Run:
    """A trial for each of these: unless they say otherwise, of async commits that survived a kill."""
    first = sample(MATRIX).blocks_of(TrialBlock)[0]
    return sample(MATRIX, [first.changed(block=i, **fact) for i, fact in enumerate(facts)], **parameters)


def said(run: Run) -> str:
    return str(plain_text.all_sentences(run.answer))


def drawn(run: Run) -> str:
    picture = catalogue.get_experiment(run.experiment).answers.picture(run)
    return picture.html() if picture else ""


def test_a_matrix_counts_commits_that_waited_and_the_others_separately() -> None:
    local = {"mode": "ANY 1", "level": "local"}
    run = matrix(WAITS, WAITS, local | LOSES, {})
    assert re.search("that waited.*survived 2", run.answer.says)
    assert "lost rows in 1 of 2" in run.answer.adds
    assert [row.value for row in run.answer.rows] == [0, 1]
    assert (drawn(run).count('<td class="green"'), drawn(run).count('<td class="red"')) == (1, 1)
    assert re.search("waited.*lost.*1 of 2", matrix(WAITS, WAITS | LOSES, {}).answer.says)


def test_trials_without_a_verdict_are_not_trials_that_lost_nothing() -> None:
    run = matrix(WAITS | {"verdict": "unknown"}, WAITS | {"verdict": "unknown"})
    assert not re.search("survived|lost nothing", said(run))
    assert [row.value for row in run.answer.rows] == [None]
    assert "green" not in drawn(run)
    assert durability.table(run)["that lost"].tolist() == ["–"]
    assert sum(bool(re.search("^2 trials.*no verdict", problem)) for problem in run.answer.problems) == 1
    partly = matrix(WAITS, WAITS, WAITS, WAITS | {"verdict": "unknown"})
    assert re.search("survived 3.*1 more", partly.answer.says)
    assert "green" not in drawn(partly)


def test_commits_that_did_not_wait_are_not_vouched_for_and_a_loss_is_the_largest_of_several() -> None:
    assert "no promise" in matrix({}, {}, {}).answer.adds
    assert matrix(WAITS, WAITS).answer.adds == ""
    assert re.search("largest.*7 rows", matrix(LOSES, LOSES).answer.adds)


def test_one_trial_has_no_median() -> None:
    (row,) = durability.outages(matrix({"rto_ms": 70.0})).to_dict("records")
    assert (row["outage p50, ms"], row["p99, ms"], row["longest, ms"]) == ("–", "–", "70")


def test_disturbed_trials_count_for_losses_and_not_for_times() -> None:
    slow = BUSY | LOSES | {"rto_ms": 900.0, "commit_p50_ms": 55.0}
    run = matrix({"rto_ms": 70.0}, slow)
    assert "lost rows in 1 of 2" in run.answer.says
    assert durability.outages(run).iloc[0][["timed", "longest, ms"]].tolist() == ["1", "70"]
    assert durability.outages(matrix(slow))["longest, ms"].tolist() == ["–"]
    assert "55 ms" not in said(matrix(slow))


def test_a_matrix_says_that_held_writes_lengthen_the_outages_of_waiting_commits_too() -> None:
    assert "two things differ" in said(sample(MATRIX))
    assert "hold_writes" not in said(matrix(WAITS, {}, hold_writes=False))


def test_a_matrix_does_not_vouch_for_remote_write() -> None:
    assert re.search("`remote_write` lost nothing.*but", said(sample(MATRIX)))
    assert "lost nothing" not in said(matrix(WAITS | LOSES | {"level": "remote_write"}))


def test_late_answers_are_not_blamed_on_the_kill_but_a_slow_kill_is() -> None:
    late = matrix(LOSES | {"lost_late": 2})
    assert "lost rows in 1 of 1" in late.answer.says
    assert "For 2 lost rows" in said(late)
    assert "on their way" in said(late)
    assert "one by one" not in said(late)
    assert "one by one" in matrix(LOSES | {"lost_late": None, "signalled_ms": None}).answer.doubt


def test_many_faults_still_fit_and_each_is_drawn() -> None:
    faults = ("kill", "postmaster", "pause", "switchover")
    run = matrix(*(mode | {"fault": fault} for fault in faults for mode in (WAITS, LOSES)))
    assert [row.value for row in run.answer.rows] == [0, 4]
    assert all(f">{fault}<" in drawn(run) for fault in faults)


def test_costs_of_waiting_have_ranges_and_agree_with_the_heading() -> None:
    found = sample(QUORUM).answer
    assert {row.shows for row in found.rows} == {"worse"}
    assert re.findall(r"\d+", found.says) == [f"{100 * (found.rows[i].change or 0):.0f}" for i in (0, -1)]
    assert " … " in found.next[0].answer


@pytest.mark.parametrize(
    ("experiment", "system", "provider", "method", "warns"),
    [
        *[
            (name, "Darwin 24.1.0 arm64", "embedded", "open_datasync", True)
            for name in (QUORUM, MATRIX, "streaming-replication", "read-consistency")
        ],
        (QUORUM, "Darwin 24.1.0 arm64", "embedded", None, True),  # an earlier release did not store the setting
        (QUORUM, "Darwin 24.1.0 arm64", "docker", "fdatasync", True),
        (QUORUM, "Darwin 24.1.0 arm64", "embedded", "fsync_writethrough", False),
        (QUORUM, "Darwin 24.1.0 arm64", "attach", "fdatasync", False),
        (QUORUM, "Linux 6.1.0 x86_64", "embedded", "fdatasync", False),
    ],
)
def test_commit_times_on_macos_warn_of_the_drive_cache(
    experiment: str, system: str, provider: str, method: str | None, warns: bool
) -> None:
    run = sample(experiment)
    assert run.record.host is not None
    settings = {"wal_sync_method": method} if method else {"fsync": "on"}
    run.record.host = run.record.host.model_copy(update={"os": system})
    run.record.nodes = [node.model_copy(update={"settings": settings}) for node in run.record.nodes]
    run.record.provider = provider
    assert ("no cache flush" in [doubt.tag for doubt in run.answer.doubts]) == warns


def test_a_step_that_may_cost_nothing_gets_no_price() -> None:
    local = [b for b in sample(QUORUM).blocks_of(CostBlock) if b.cell == quorum.BASELINE_SETTING and b.round < 3]
    times = (1.0, 1.1, 0.9)
    waits = [
        b.changed(block=99 + b.block, commit_p50_ms=(b.commit_p50_ms or 1) * times[b.round], **WAITS) for b in local
    ]
    run = sample(QUORUM, [*local, *waits])
    run.record.comparisons = []
    assert run.answer.says == "No cost shown."
    assert run.answer.next[0].answer.startswith("No step")
    assert quorum.step_table(run)["slower"].tolist() == ["not shown"]


def test_two_rounds_of_commits_give_no_price() -> None:
    run = sample(QUORUM, [block for block in sample(QUORUM).blocks_of(CostBlock) if block.round < 2], expect_times=2)
    assert run.answer.says == "Cannot tell."
    assert {row.change for row in run.answer.rows} == {None}
    assert "times as long" not in said(run)
    (slower,) = set(quorum.step_table(run)["slower"])
    assert "too few rounds" in slower
    assert set(quorum.step_table(run)["a commit takes, times"]) == {"–"}


def test_without_a_local_commit_the_cost_of_waiting_is_unknown() -> None:
    run = sample(QUORUM, [block for block in sample(QUORUM).blocks if block.cell != quorum.BASELINE_SETTING])
    assert "unknown" in run.answer.adds
    assert "%" not in run.answer.heading


def test_what_waits_when_a_replica_stops_is_said_on_a_shared_machine_too() -> None:
    run = sample(QUORUM, [block.changed(**BUSY) for block in sample(QUORUM).blocks], expect_times=2)
    assert run.answer.tag == "shared CPU"
    assert re.search("went on.*FIRST 1 and ANY 1.*ANY 2.*waited.*1 s", said(run))
    assert "You expected" not in said(run)
    assert "You expected" in said(sample(QUORUM, expect_times=2))


@given(
    st.lists(
        st.tuples(st.floats(0.5, 2), st.lists(st.floats(0.9, 1.1), min_size=2, max_size=5)), min_size=1, max_size=4
    )
)
def test_a_cost_is_claimed_only_where_its_range_excludes_zero(settings: list[tuple[float, list[float]]]) -> None:
    rows = [
        paired_changes.paired_row("a", "ms", "less", [1] * len(noise), [by * n for n in noise])
        for by, noise in settings
    ]
    says, adds, _ = describe_cost(rows)
    slower = [row for row in rows if row.shows == "worse"]
    assert ("longer" in says) == (bool(slower) and all(row.low is not None for row in rows))
    if says.endswith("longer."):
        assert slower == rows
    if under := re.search(r"under ([\d.]+) %", adds):
        assert all(100 * (row.high or 0) <= float(under[1]) + 1e-6 for row in rows)


def attempts(**facts: Any) -> Run:
    """The first set-up, which crashed, with other facts."""
    return sample(CRASH, [sample(CRASH).blocks_of(AttemptBlock)[0].changed(**facts)])


def test_the_cause_of_a_crash_is_named_only_where_the_log_names_it() -> None:
    assert re.search(r"standby\.signal.*4 of 6", sample(CRASH).answer.heading)
    assert "standby.signal" not in attempts(log=[]).answer.heading


def test_set_ups_of_which_none_crashed_do_not_all_crash_with_a_message() -> None:
    run = attempts(promoted=True, survived=True, client="", repaired=None)
    assert "none of 1" in run.answer.heading
    assert not re.search(r"\b0 of|all 0|terminating", said(run))


def test_a_set_up_that_was_not_tried_is_unknown_and_has_its_reason() -> None:
    run = attempts(tried=False, reason="it takes root")
    assert run.answer.says == "Unknown."
    assert [row.value for row in run.answer.rows] == [None]
    assert "it takes root" in said(run)
    assert "not tried" in drawn(run)
