"""The managed-failover answer follows from synthetic trials and agrees with the tables."""

import random
import re
from typing import Any

import pytest
from fixtures.figure_checks import check_legible
from fixtures.managed_failover_runs import FAULT, SECOND, UNREAD, a_managed, lost, two_primaries, watched
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import MakeRun
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import labkit
from labkit.analysis.summaries import plain_text
from labkit.experiments.managed_failover import figures, findings, summary, tables
from labkit.results.schema import ManagedFailoverBlock, PhaseReached, ReportedPrimaryPeriod, SkippedCase
from labkit.results.store import Run

pytestmark = pytest.mark.slow

SLOW, FAST = {"preset": "default"}, {"preset": "fastest"}
BOTH = [watched(**SLOW), watched(**FAST)]


def timed(preset: dict[str, str], *rto_s: float, **facts: Any) -> list[ManagedFailoverBlock]:
    return [a_managed(each, **preset, **facts) for each in rto_s]


def answer_text(run: Run) -> str:
    return str(plain_text.list_summary_sentences(run.answer))


def outages(run: Run) -> dict[str, float | None]:
    return {row.label: row.value for row in run.answer.rows}


def picture_html(run: Run) -> str:
    picture = summary.build_summary_chart(run)
    return picture.html() if picture else ""


def test_single_trial_reports_its_outage_without_an_interval(managed_run: MakeRun) -> None:
    run = managed_run([a_managed(20.1, by_itself=True, back_ns=FAULT + 30 * SECOND)])
    found = run.answer
    assert re.search(r"Node killed.*20 s \(Patroni\).*No row.*lost", found.heading)
    assert [(row.value, row.low, row.high) for row in found.rows] == [(20.1, None, None)]
    assert found.short_warning == "few trials"
    assert "1 failover" in found.next[0].answer
    assert "95 %" in found.next[0].answer
    assert tables.tabulate_needless_failovers_and_rejoins(run)["old primary back by itself"].tolist() == ["1 of 1"]
    (row,) = tables.tabulate_outages(run).to_dict("records")
    assert (row["outage median, s"], row["95 % interval"], row["promised, s"], row["outside"]) == (
        "20.1",
        "–",
        "–",
        "–",
    )
    assert tables.tabulate_recommendations(run)["take"].tolist() == ["–"]
    assert tables.tabulate_needless_failovers_and_rejoins(run)["after, s"].tolist() == ["30"]


def test_trial_without_read_back_is_unknown_rather_than_lossless(managed_run: MakeRun) -> None:
    run = managed_run([a_managed(20.0, **UNREAD), a_managed(20.0, **UNREAD)])
    assert "unknown" in run.answer.adds
    assert run.answer.next[0].answer.startswith("Unknown")
    assert "row was lost" not in answer_text(run)
    assert re.search("Not valid: 2 trials.*no verdict", answer_text(run))
    partly = managed_run([a_managed(20.0), a_managed(20.0, fault="postgres-killed", **UNREAD)])
    assert "row was lost" not in answer_text(partly)
    (row,) = tables.tabulate_lost_rows(run).to_dict("records")
    assert {row["that lost rows"], row["rate at most"], row["most lost"]} == {"–"}


def test_writes_that_never_resumed_are_reported_as_an_unending_outage(managed_run: MakeRun) -> None:
    run = managed_run([a_managed(None), a_managed(None), a_managed(20.0)])
    assert re.search("not always.*Patroni", run.answer.says)
    assert re.search("2 of 3.*not back.*60 s", run.answer.doubts[0].phrase)
    assert outages(run) == {"Patroni": None}
    assert tables.tabulate_outages(run)["without an end"].tolist() == ["2"]
    beside = managed_run([a_managed(None), a_managed(2.0, manager="repmgr")])
    assert re.search(r"2 s \(repmgr\).*not come back.*Patroni", beside.answer.says)
    assert "no end" in picture_html(beside)
    assert tables.tabulate_outages(run)["outage median, s"].tolist() == ["no end"]
    assert findings.tabulate_main_metrics(run)["rto_p50_ms"].isna().all()


def test_outage_is_unknown_without_a_write_before_the_fault(managed_run: MakeRun) -> None:
    run = managed_run([a_managed(None, last_before_ns=None, **UNREAD)])
    assert "unknown" in run.answer.says
    assert re.search("before the fault.*1 trial", run.answer.doubts[0].phrase)
    assert (outages(run), picture_html(run)) == ({"Patroni": None}, "")
    assert set(tables.tabulate_failover_phases(run).iloc[0]) == {"–"}


def test_summary_tables_charts_and_thresholds_give_one_outage(managed_run: MakeRun) -> None:
    """The writers' delay and a disturbed trial count everywhere. The other replication mode is kept apart."""
    busy = a_host_cpu(others=1.0, generator=0.0, idle=0.0)
    trials = [a_managed(12.0, host_cpu=busy, claims=takes_writes(pg2=7)), a_managed(3.0, mode="async")]
    run = managed_run(trials)
    assert run.answer.short_warning == "shared CPU"
    assert "12 s (Patroni)" in run.answer.says
    assert outages(run) == {"Patroni": 12.0}
    assert "12 s" in picture_html(run)
    for table in (findings.tabulate_results(run), tables.tabulate_outages(run)):
        assert table["outage median, s"].tolist() == table["longest, s"].tolist() == ["12", "3"]
    sheet = figures.plot_outages(findings.tabulate_managed_trials(run), findings.summarize_by_manager_and_fault(run))
    assert [text.get_text() for text in sheet.axes[0].texts] == ["3 s", "12 s"]
    assert labkit.expect(run, "ANY 1: outage < 12.1 s")
    assert not labkit.expect(run, "ANY 1: outage < 11.9 s")


def test_outage_is_unknown_if_no_trial_acknowledged_a_row(managed_run: MakeRun) -> None:
    alive = [a_managed(None, **preset, fault="agent-killed", last_before_ns=None) for preset in (SLOW, FAST)]
    unknown = managed_run(alive, BOTH)
    assert set(tables.tabulate_failover_phases(unknown).iloc[0]) == {"–"}
    assert (
        "unknown"
        in figures.plot_outages(
            findings.tabulate_managed_trials(unknown), findings.summarize_by_manager_and_fault(unknown), fatal=False
        ).alt
    )
    assert re.search("unknown.*No row.*lost", unknown.answer.heading)


def test_loss_under_synchronous_replication_is_reported_with_manager_and_fault(managed_run: MakeRun) -> None:
    run = managed_run([*timed(SLOW, 30, 31), a_managed(20.0, **FAST, **lost(7)), *timed(FAST, 21)], BOTH)
    assert "lost in 1 of 4 trials" in run.answer.adds
    assert re.search(r"1 of 4.*commits waited.*\(Patroni fastest, node-killed\)", answer_text(run))
    assert tables.tabulate_lost_rows(run)["most lost"].tolist() == ["0", "7"]
    assert tables.tabulate_recommendations(run)["take"]["No acknowledged row lost"] == "Patroni default"
    assert findings.find_validity_problems(run) == []


def test_split_brain_is_reported_with_acknowledged_and_surviving_rows(managed_run: MakeRun) -> None:
    run = managed_run([a_managed(0.01, **two_primaries(9000, 8000, pg1=0, pg2=8000)), a_managed(20.0)])
    assert "two primaries" in run.answer.adds
    assert (
        "1 of 2 trials (Patroni, agent-killed). They acknowledged 17,000 rows meanwhile; 8,000 survived"
        in answer_text(run)
    )
    assert findings.find_worst_split_brain_trial(run).fault == "agent-killed"
    assert tables.tabulate_split_brains(run).iloc[0].tolist() == ["1 of 1", "1 of 1", "17,000", "8,000"]
    assert tables.tabulate_needless_failovers_and_rejoins(run)["needless failover"].tolist() == ["1 of 1", "–"]
    unread = managed_run([a_managed(0.01, **two_primaries(9000, 8000))])
    assert re.search("Two primaries.*1 of 1", unread.answer.adds)
    assert "survived is unknown" in answer_text(unread)


def test_every_outage_is_compared_with_the_documented_range(managed_run: MakeRun) -> None:
    known = watched(
        promises={"node-killed": (19, 23)}, phases={"node-killed": {"detected": (19, 21)}}, source="its model"
    )
    seen = PhaseReached(phase="detected", at_ns=FAULT + 19 * SECOND, node="pg2", text="")
    run = managed_run([a_managed(rto, phases=[seen]) for rto in (18.0, 19.0, 23.04, 23.2, 25.0)], [known])
    assert tables.tabulate_manager_settings(run)["promises are from"].tolist() == ["its model"]
    assert tables.tabulate_outages(run)["promised, s"].tolist() == ["19 … 23"]
    assert tables.tabulate_outages(run)["outside"].tolist() == ["1 shorter and 2 longer"]
    assert tables.tabulate_failover_phases(run)["detected"].tolist() == ["19 (19 … 21)"]


def test_recommendation_excludes_a_timing_preset_whose_outage_was_not_measured(managed_run: MakeRun) -> None:
    """ "Any but ..." would wrongly recommend the unmeasured preset too."""
    known = [watched("patroni", each) for each in ("default", "fastest", "pigsty-fast", "pigsty-wide")]
    quick = [timed({"preset": each}, *range(20, 26)) for each in ("default", "fastest")]
    slow = timed({"preset": "pigsty-wide"}, *range(100, 106))
    unknown = timed({"preset": "pigsty-fast"}, 9, last_before_ns=None, rto_ms=None)
    for others, take in (([], "any but Patroni pigsty-wide"), (unknown, "Patroni default or Patroni fastest")):
        run = managed_run([*quick[0], *quick[1], *slow, *others], known)
        assert tables.tabulate_recommendations(run)["take"]["Shortest outage"] == take


def test_needless_failovers_are_counted_for_faults_the_primary_survived(managed_run: MakeRun) -> None:
    slow = {"fault": "slow-link-200ms", "first_after_ns": FAULT + SECOND // 10}
    calm = [a_managed(0.1, **SLOW, **slow) for _ in range(10)]
    hasty = [a_managed(0.1, **FAST, **slow | {"false_failover": True}) for _ in range(10)]
    run = managed_run([*calm, *hasty], BOTH)
    assert tables.tabulate_recommendations(run)["take"]["No needless failover"] == "Patroni default"
    assert "took over in 10 of the 20 trials" in answer_text(run)
    assert tables.tabulate_needless_failovers_and_rejoins(run)["needless failover"].tolist() == ["0 of 10", "10 of 10"]
    assert run.answer.says.endswith("writes continued.")
    assert tables.tabulate_needless_failovers_and_rejoins(managed_run(calm, BOTH))["rate at most"].tolist() == ["26 %"]


def takes_writes(**after_s: float) -> list[ReportedPrimaryPeriod]:
    """Return claims of nodes that acknowledged a commit `after_s` after the fault, just after leaving recovery."""
    times = {node: FAULT + int(each * SECOND) for node, each in after_s.items()}
    return [
        ReportedPrimaryPeriod(node=node, from_ns=at - SECOND // 2, to_ns=at, committed_ns=at)
        for node, at in times.items()
    ]


def test_writer_timeout_counts_in_the_outage_but_not_in_the_ranking_of_managers(managed_run: MakeRun) -> None:
    quick = timed(FAST, *[10] * 6, claims=takes_writes(pg2=6))
    slow = timed(SLOW, *[10] * 6, claims=takes_writes(pg2=9))
    run = managed_run([*slow, *quick], [watched(**SLOW), watched(**FAST, promises={"node-killed": (5, 7)})])
    assert tables.tabulate_failover_phases(run)["takes writes"].tolist() == ["9", "6"]
    assert tables.tabulate_outages(run).iloc[1][["outage median, s", "writers add, s", "outside"]].tolist() == [
        "10",
        "4",
        "none",
    ]
    assert tables.tabulate_recommendations(run)["take"]["Shortest outage"] == "Patroni fastest"
    assert outages(run) == {"Patroni fastest": 10.0, "Patroni default": 10.0}
    assert "10 s (Patroni fastest)" in run.answer.says
    assert "up to 4 s" in run.answer.doubts[0].phrase


def test_summary_mentions_an_outage_that_occurred_in_only_some_trials(managed_run: MakeRun) -> None:
    served: dict[str, Any] = {"fault": "agent-killed", "new": "pg1"}
    assert "writes continued" in managed_run(timed(FAST, 0.01, 0.01, 0.02, **served)).answer.says
    found = managed_run(timed(FAST, 0.01, 0.01, 25, **served)).answer
    assert re.search("mostly.*25 s", found.says)


@pytest.mark.parametrize("where", [{"mode": "async"}, {"fault": "postgres-killed"}])
def test_losses_of_the_builtin_failover_are_not_attributed_to_managers(
    managed_run: MakeRun, where: dict[str, str]
) -> None:
    own = a_managed(0.4, manager="labkit", **where, **lost(3))
    run = managed_run([a_managed(), a_managed(**where), own], [watched(), watched("labkit", title="labkit")])
    assert "Only the built-in failover" in run.answer.adds


def test_restarts_and_promotions_are_tabulated_separately_with_their_losses(managed_run: MakeRun) -> None:
    again = a_managed(1.0, new="pg1", claims=takes_writes(pg1=1))
    both = a_managed(2.0, claims=takes_writes(pg1=2, pg2=5), **lost(158))
    run = managed_run([again, again, both, a_managed(8.0, claims=takes_writes(pg2=8))])
    assert tables.tabulate_primary_restarts(run).droplevel([0, 1])[["trials", "outage, s", "that lost rows"]].T.to_dict(
        "list"
    ) == {
        "promotion": ["1", "8 … 8", "0 of 1"],
        "restart": ["2", "1 … 1", "0 of 2"],
        "restart, then promotion": ["1", "2 … 2", "1 of 1"],
    }
    assert "noticed" not in picture_html(run), "a restart has no such phase"
    assert tables.tabulate_primary_restarts(run)["most lost"].tolist() == ["0", "0", "158"]
    assert tables.tabulate_failover_phases(run)["first write"].tolist() == ["8"]
    assert (
        len(
            figures.plot_outages(findings.tabulate_managed_trials(run), findings.summarize_by_manager_and_fault(run))
            .axes[0]
            .get_yticks()
        )
        == 3
    )


def test_loss_rate_bound_uses_only_the_failovers_of_one_preset(managed_run: MakeRun) -> None:
    stayed = timed(SLOW, *[1] * 9, new="pg1")
    run = managed_run([*stayed, *timed(SLOW, 30), *timed(FAST, *[20] * 10)], BOTH)
    assert re.search("1 failover.*95 %", answer_text(run))
    assert tables.tabulate_lost_rows(run)["rate at most"].tolist() == ["95 %", "26 %"]
    assert "No trial had a failover" in answer_text(managed_run(stayed, BOTH))


def test_outage_of_the_builtin_failover_is_listed_last_as_a_lower_bound(managed_run: MakeRun) -> None:
    run = managed_run([a_managed(0.3, manager="labkit"), a_managed(20.0)])
    assert "labkit" not in run.answer.heading
    assert list(outages(run)) == ["Patroni", "labkit (lower bound)"]
    assert picture_html(run).index("Patroni") < picture_html(run).index("lower bound")
    untimed = managed_run([a_managed(0.3, manager="labkit"), a_managed(None, last_before_ns=None)])
    assert "unknown" in untimed.answer.says
    assert managed_run([a_managed(0.3, manager="labkit")]).answer.short_warning == "no manager"
    for sheet in (
        figures.plot_outages(findings.tabulate_managed_trials(run), findings.summarize_by_manager_and_fault(run)),
        figures.plot_failover_tradeoffs(findings.summarize_by_manager_preset(run)),
    ):
        assert sheet.axes[0].get_yticklabels()[-1].get_text().endswith("(lower bound)")


def test_failover_of_a_partitioned_synchronous_primary_is_not_needless(managed_run: MakeRun) -> None:
    cut: dict[str, Any] = {"fault": "primary-cut-off", "false_failover": True}
    run = managed_run([a_managed(10.0, **cut), a_managed(0.1, mode="async", **cut)])
    assert tables.tabulate_needless_failovers_and_rejoins(run)["needless failover"].tolist() == ["–", "1 of 1"]
    assert "took over in 1 of the 1 trial" in answer_text(run)
    assert "add is unknown" in run.answer.doubts[0].phrase


def test_skipped_manager_is_named_with_its_reason(managed_run: MakeRun) -> None:
    run = managed_run([a_managed()], out=[SkippedCase(what="repmgr", reason="it is not installed")])
    assert any(re.search("Not tried: repmgr.*not installed", note) for note in run.answer.notes)
    assert re.search("not tried.*not installed", tables.tabulate_injected_faults(run)["what"]["repmgr"])


def test_heading_covers_one_replication_mode_and_mentions_losses_in_the_other(managed_run: MakeRun) -> None:
    others = [a_managed(1.0, mode="async", **lost(3)), a_managed(3.0, fault="postgres-killed")]
    found = managed_run([*others, a_managed(20.0)]).answer
    assert re.search(r"20 s \(Patroni\).*async.*were lost", found.heading)
    assert "ANY 1" in found.setup


def test_many_timing_presets_are_summarized_as_an_outage_range_and_at_most_six_rows(managed_run: MakeRun) -> None:
    presets = ("default", "fastest", "pigsty-fast", "pigsty-norm", "pigsty-safe", "pigsty-wide")
    trials = [a_managed(20.0 + 10 * i, preset=preset) for i, preset in enumerate(presets)]
    found = managed_run([*trials, a_managed(0.3, manager="labkit")]).answer
    assert "20 s to 70 s (Patroni)" in found.says
    assert [row.value for row in found.rows] == [20, 30, 40, 60, 70, 0.3]


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=15)
@given(st.lists(st.lists(st.integers(2, 30), min_size=5, max_size=7), min_size=2, max_size=2), st.integers(0, 20))
def test_winner_is_named_only_when_the_intervals_do_not_overlap(
    managed_run: MakeRun, seconds: list[list[int]], later: int
) -> None:
    slow = timed(SLOW, *(each + 2 * later for each in seconds[0]))
    found = managed_run([*slow, *timed(FAST, *seconds[1]), a_managed(0.1, manager="labkit")], BOTH).answer
    first, second, _ = found.rows
    shown = first.high is not None and second.low is not None and first.high < second.low
    assert found.next[2].answer.endswith(f": {first.label}.") == shown
    assert found.next[2].answer.startswith("No clear winner") != shown


def any_trials(rng: random.Random) -> list[ManagedFailoverBlock]:
    """Return a random mix of managers, modes and outcomes."""
    kinds: list[dict[str, Any]] = [{}, lost(rng.randint(1, 9)), UNREAD, {"rto_s": None}, {"by_itself": False}]
    kinds += [two_primaries(5, 6, pg1=0, pg2=6), {"last_before_ns": None, "rto_s": None}]
    arms = [("patroni", "fastest"), ("patroni", "default"), ("repmgr", "default"), ("external", "default")]
    found = []
    for _ in range(rng.randint(1, 9)):
        manager, preset = rng.choice(arms)
        mode = {"mode": rng.choice(["async", "ANY 1"]), "manager": manager, "preset": preset}
        found.append(a_managed(**{"rto_s": rng.uniform(0.1, 50)} | mode | rng.choice(kinds)))
    return found


@pytest.mark.parametrize("seed", range(12))
def test_failover_summary_agrees_with_the_tables(managed_run: MakeRun, seed: int) -> None:
    run = managed_run(any_trials(random.Random(seed)))
    text, every = (
        f"{answer_text(run)} {plain_text.render_summary(run.answer)} {picture_html(run)}",
        findings.summarize_by_manager_and_fault(run),
    )
    assert not re.search(r"\b(nan|inf|None)\b(?! of them)|\b0 of 0\b| s s\b|\b1 (trials|rows|failovers)\b", text)
    losses, divided = (re.findall(r"[Ii]n (\d+) of \d+ trial", card.answer) for card in run.answer.next[:2])
    assert sum(map(int, losses)) == every["losing"].sum()
    assert sum(map(int, divided)) == every["divided"].sum()
    assert ("row was lost" in text) == (not every[["losing", "unknown", "divided"]].any(axis=None))
    assert ("no verdict" in text) == bool(every["unknown"].any())
    assert findings.tabulate_results(run)["trials"].astype(int).sum() == len(run.blocks)
    assert not {name for name in tables.tabulate_recommendations(run)["take"] if "external" in name}


def test_figures_are_legible_and_not_clipped(managed_run: MakeRun) -> None:
    run = managed_run(any_trials(random.Random(1)))
    trials, cells = findings.tabulate_managed_trials(run), findings.summarize_by_manager_and_fault(run)
    for sheet in (
        figures.plot_outages(trials, cells),
        figures.plot_outages(trials, cells, fatal=False),
        figures.plot_failover_tradeoffs(findings.summarize_by_manager_preset(run)),
        figures.plot_split_brain(findings.find_worst_split_brain_trial(run)),
    ):
        check_legible(sheet)
