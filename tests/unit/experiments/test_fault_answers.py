"""The answers of durability-matrix, quorum-commit and promotion-crash claim no more than was measured."""

import re
from collections.abc import Sequence
from typing import Any

import pytest
from fixtures.run_records import COUNTS, a_host_cpu
from fixtures.synthetic_runs import sample_of
from hypothesis import given
from hypothesis import strategies as st

from labkit.analysis.summaries import paired_changes, plain_text
from labkit.experiments import catalogue
from labkit.experiments.durability_matrix import findings as durability
from labkit.experiments.quorum_commit import findings as quorum
from labkit.experiments.quorum_commit.summary import describe_sync_commit_cost
from labkit.results.schema import AuditRowCounts, Block, BuiltinFailoverBlock, PromotionAttemptBlock, QuorumCommitBlock
from labkit.results.store import Run

pytestmark = pytest.mark.slow

MATRIX, QUORUM, CRASH = "durability-matrix", "quorum-commit", "promotion-crash"
WAITS: dict[str, Any] = {"mode": "ANY 1", "level": "on"}
LOSES: dict[str, Any] = {"verdict": "false", "counts": AuditRowCounts(**COUNTS | {"lost": 7})}
BUSY: dict[str, Any] = {"host_cpu": a_host_cpu(others=0.9, idle=0.0), "disturbed": True}


def sample(experiment: str, blocks: Sequence[Block] | None = None, **parameters: Any) -> Run:
    """Load an experiment's sample run and override its blocks and parameters in memory."""
    run = sample_of(experiment)
    run.record.parameters |= parameters
    if blocks is not None:
        run.record.blocks = list(blocks)
    return run


def matrix(*facts: dict[str, Any], **parameters: Any) -> Run:
    """Build a run with one trial per dict of overrides. The default is async commits that survived a kill."""
    first = sample(MATRIX)._blocks_of(BuiltinFailoverBlock)[0]
    return sample(MATRIX, [first.with_changes(block=i, **fact) for i, fact in enumerate(facts)], **parameters)


def answer_text(run: Run) -> str:
    return str(plain_text.list_summary_sentences(run.answer))


def picture_html(run: Run) -> str:
    picture = catalogue.get_experiment(run.experiment).summary_module.build_summary_chart(run)
    return picture.html() if picture else ""


def test_durability_matrix_counts_losses_of_synchronous_and_other_commits_separately() -> None:
    local = {"mode": "ANY 1", "level": "local"}
    run = matrix(WAITS, WAITS, local | LOSES, {})
    assert re.search("that waited.*survived 2", run.answer.says)
    assert "lost rows in 1 of 2" in run.answer.adds
    assert [row.value for row in run.answer.rows] == [0, 1]
    assert (picture_html(run).count('<td class="green"'), picture_html(run).count('<td class="red"')) == (1, 1)
    assert re.search("waited.*lost.*1 of 2", matrix(WAITS, WAITS | LOSES, {}).answer.says)


def test_trials_without_a_verdict_are_not_counted_as_lossless() -> None:
    run = matrix(WAITS | {"verdict": "unknown"}, WAITS | {"verdict": "unknown"})
    assert not re.search("survived|lost nothing", answer_text(run))
    assert [row.value for row in run.answer.rows] == [None]
    assert "green" not in picture_html(run)
    assert durability.tabulate_results(run)["that lost"].tolist() == ["–"]
    assert sum(bool(re.search("^2 trials.*no verdict", problem)) for problem in run.answer.problems) == 1
    partly = matrix(WAITS, WAITS, WAITS, WAITS | {"verdict": "unknown"})
    assert re.search("survived 3.*1 more", partly.answer.says)
    assert "green" not in picture_html(partly)


def test_lossless_async_trials_give_no_guarantee_and_the_largest_loss_is_reported() -> None:
    assert "no guarantee" in matrix({}, {}, {}).answer.adds
    assert matrix(WAITS, WAITS).answer.adds == ""
    assert re.search("largest.*7 rows", matrix(LOSES, LOSES).answer.adds)


def test_one_trial_has_no_median() -> None:
    (row,) = durability.tabulate_outages(matrix({"rto_ms": 70.0})).to_dict("records")
    assert (row["outage p50, ms"], row["p99, ms"], row["longest, ms"]) == ("–", "–", "70")


def test_trials_with_cpu_interference_count_for_data_loss_and_outage_but_not_for_commit_latency() -> None:
    slow = BUSY | LOSES | {"rto_ms": 900.0, "commit_p50_ms": 55.0}
    run = matrix({"rto_ms": 70.0}, slow)
    assert "lost rows in 1 of 2" in run.answer.says
    assert durability.tabulate_outages(run).iloc[0][["timed", "longest, ms"]].tolist() == ["2", "900"]
    assert durability.tabulate_results(run)["longest, ms"].tolist() == ["900"]
    assert "55 ms" not in answer_text(matrix(slow))


def test_durability_summary_notes_that_the_hold_writes_setting_affects_outage_times() -> None:
    assert "reflect both the replication mode and that setting" in answer_text(sample(MATRIX))
    assert "hold_writes" not in answer_text(matrix(WAITS, {}, hold_writes=False))


def test_durability_matrix_adds_a_caveat_when_remote_write_lost_nothing() -> None:
    assert re.search("`remote_write` lost nothing.*but", answer_text(sample(MATRIX)))
    assert "lost nothing" not in answer_text(matrix(WAITS | LOSES | {"level": "remote_write"}))


def test_durability_matrix_distinguishes_late_acknowledgements_from_a_slow_kill() -> None:
    late = matrix(LOSES | {"lost_late": 2})
    assert "lost rows in 1 of 1" in late.answer.says
    assert "For 2 lost rows" in answer_text(late)
    assert "in flight" in answer_text(late)
    assert "one by one" not in answer_text(late)
    assert "one by one" in matrix(LOSES | {"lost_late": None, "signalled_ms": None}).answer.doubts[0].phrase


def test_durability_matrix_with_four_faults_has_two_summary_rows_and_renders_each_fault() -> None:
    faults = ("kill", "postmaster", "pause", "switchover")
    run = matrix(*(mode | {"fault": fault} for fault in faults for mode in (WAITS, LOSES)))
    assert [row.value for row in run.answer.rows] == [0, 4]
    assert all(f">{fault}<" in picture_html(run) for fault in faults)


def test_synchronous_commit_costs_have_intervals_and_match_the_heading() -> None:
    found = sample(QUORUM).answer
    assert {row.significant_direction for row in found.rows} == {"worse"}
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


def test_insignificant_commit_slowdown_is_not_reported_as_a_cost() -> None:
    local = [
        b
        for b in sample(QUORUM)._blocks_of(QuorumCommitBlock)
        if b.comparison_group_key == quorum.BASELINE_SETTING and b.round < 3
    ]
    times = (1.0, 1.03, 0.97)
    waits = [
        b.with_changes(block=99 + b.block, commit_p50_ms=(b.commit_p50_ms or 1) * times[b.round], **WAITS)
        for b in local
    ]
    run = sample(QUORUM, [*local, *waits])
    run.record.comparisons = []
    assert run.answer.says == "About the same."
    assert run.answer.next[0].answer.startswith("No step")
    assert quorum.tabulate_latency_cost_per_level(run)["slower"].tolist() == ["about the same"]


def test_commit_cost_is_inconclusive_after_two_rounds() -> None:
    run = sample(
        QUORUM, [block for block in sample(QUORUM)._blocks_of(QuorumCommitBlock) if block.round < 2], expect_times=2
    )
    assert run.answer.says == "Inconclusive."
    assert {row.change for row in run.answer.rows} == {None}
    assert "times as long" not in answer_text(run)
    (slower,) = set(quorum.tabulate_latency_cost_per_level(run)["slower"])
    assert "too few rounds" in slower
    assert set(quorum.tabulate_latency_cost_per_level(run)["a commit takes, times"]) == {"–"}


def test_commit_cost_is_unknown_without_a_synchronous_commit_local_run() -> None:
    run = sample(
        QUORUM, [block for block in sample(QUORUM).blocks if block.comparison_group_key != quorum.BASELINE_SETTING]
    )
    assert "unknown" in run.answer.adds
    assert "%" not in run.answer.heading


def test_run_with_cpu_interference_reports_blocked_commits_but_does_not_grade_the_prediction() -> None:
    run = sample(QUORUM, [block.with_changes(**BUSY) for block in sample(QUORUM).blocks], expect_times=2)
    assert run.answer.short_warning == "shared CPU"
    assert re.search("continued.*FIRST 1 and ANY 1.*ANY 2.*waited.*1 s", answer_text(run))
    assert "You expected" not in answer_text(run)
    assert "You expected" in answer_text(sample(QUORUM, expect_times=2))


@given(
    st.lists(
        st.tuples(st.floats(0.5, 2), st.lists(st.floats(0.9, 1.1), min_size=2, max_size=5)), min_size=1, max_size=4
    )
)
def test_sync_commit_slowdown_is_claimed_only_when_significant_and_ten_percent(
    settings: list[tuple[float, list[float]]],
) -> None:
    rows = [
        paired_changes.build_paired_row("a", "ms", "less", [1] * len(noise), [by * n for n in noise])
        for by, noise in settings
    ]
    says, _, _ = describe_sync_commit_cost(rows)
    slower = [row for row in rows if row.substantial_direction == "worse"]
    assert ("longer" in says) == (bool(slower) and all(row.low is not None for row in rows))
    if says.endswith("longer."):
        assert slower == rows
    assert (says == "About the same.") == all(row.is_about_the_same for row in rows)


def attempts(**facts: Any) -> Run:
    """Build a run from the sample's first set-up, which crashed, with these fields overridden."""
    return sample(CRASH, [sample(CRASH)._blocks_of(PromotionAttemptBlock)[0].with_changes(**facts)])


def test_crash_cause_is_named_only_when_the_log_shows_it() -> None:
    assert re.search(r"standby\.signal.*4 of 6", sample(CRASH).answer.heading)
    assert "standby.signal" not in attempts(log=[]).answer.heading


def test_summary_quotes_no_crash_message_when_no_promotion_crashed() -> None:
    run = attempts(promoted=True, survived=True, client="", repaired=None)
    assert "none of 1" in run.answer.heading
    assert not re.search(r"\b0 of|all 0|terminating", answer_text(run))


def test_skipped_promotion_crash_attempt_is_reported_as_unknown_with_its_reason() -> None:
    run = attempts(tried=False, reason="it takes root")
    assert run.answer.says == "Unknown."
    assert [row.value for row in run.answer.rows] == [None]
    assert "it takes root" in answer_text(run)
    assert "not tried" in picture_html(run)
