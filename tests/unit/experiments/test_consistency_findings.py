"""Findings about read policies on synthetic runs: each follows from the data, or is reported as unknown."""

import re
from typing import Any

import pandas as pd
import pytest
from fixtures.consistency_runs import CHANCES, MS, SECOND, WITNESSES, a_policy, held, moment, served
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import MakeRun
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from matplotlib.backends.backend_agg import FigureCanvasAgg

from labkit._internal.names import ReadPolicy
from labkit.analysis.export import export_run
from labkit.experiments.read_consistency import figures, findings, tables
from labkit.experiments.read_consistency.guarantees import ANOMALIES, POLICIES, list_ruled_out_anomalies
from labkit.experiments.read_consistency.summary import build_summary_chart, summarize_run
from labkit.loadgen.generator.records import DEADLINE_EXCEEDED
from labkit.results.schema import AnomalySummary, ConsistencyBlock, NodeAvailabilityInterval, ReadsAfterWrite

pytestmark = pytest.mark.slow

OWN, FORK = {"stale-own-write": 460, "long-fork": 64}, {"long-fork": 58}


def test_summary_gives_anomaly_rates_and_the_cheapest_read_your_writes_policy(consistency_run: MakeRun) -> None:
    rates: dict[ReadPolicy, tuple[float, dict[str, int]]] = {
        "primary-only": (6000, {}),
        "round-robin": (12000, OWN),
        "token-wait": (9000, FORK),
    }
    run = consistency_run(
        [a_policy(p, per_s * (1 + n / 50), seen, round=n) for n in range(3) for p, (per_s, seen) in rates.items()]
    )
    found = run.answer
    assert "round-robin, 2.3 %" in found.says
    assert [(row.label, row.value) for row in found.rows] == [
        ("round-robin", pytest.approx(2.3)),
        ("token-wait", 0),
        ("primary-only", 0),
    ]
    cheapest, fork, _ = (asked.answer for asked in found.next)
    assert "round-robin, 0.32 %" in fork
    assert cheapest.startswith("token-wait")
    assert "against the primary" not in cheapest, "ratios without variance have no confidence interval"
    assert findings.find_validity_problems(run) == []
    table = tables.tabulate_results(run)
    assert table.loc["round-robin", "own write missed"] == "2.3 %"
    assert table.loc["token-wait", "own write missed"] == "none"
    assert findings.tabulate_main_metrics(run).set_index("arm").loc["round-robin", "stale_own_write"] == 460 / CHANCES


def test_remedy_has_read_from_replicas_and_missed_no_write_in_any_scenario(consistency_run: MakeRun) -> None:
    on_primary = a_policy("primary-after-write", 20_000, on_primary=1.0)
    steady = [a_policy(seen=OWN), on_primary, a_policy("token-any", 15_000), a_policy("token-wait")]
    found = consistency_run([*steady, a_policy("token-any", seen=OWN, scenario="replay-held")]).answer
    assert found.adds.startswith("1 other policy")
    assert found.next[0].answer.startswith("token-wait")
    assert consistency_run([on_primary]).answer.short == "no read went to a replica"


def test_custom_workload_is_named_and_its_errors_invalidate_the_run(consistency_run: MakeRun) -> None:
    own = {"workload": "mine.sql", "generator_cpu_percent": 97.0}
    run = consistency_run([a_policy(p, 9000, round=n, **own) for n in range(3) for p in ("primary-only", "token-wait")])
    assert "mine.sql" in run.answer.setup
    assert findings.find_validity_problems(run) == []
    assert run.answer.short_warning == "busy generator"
    wrong = {"sqlstates": {"LK003": 1, "57014": 9}, "problems": {"LK003": "pg1: mine.sql:2: rows", "57014": "too long"}}
    (problem,) = findings.find_validity_problems(consistency_run([a_policy("token-wait", **own, **wrong)]))
    assert problem.startswith("with token-wait 10 of ")
    assert problem.endswith("in round 1, such as pg1: mine.sql:2: rows")


@pytest.mark.parametrize(
    ("facts", "said"),
    [
        ({"gone": ["pg3"]}, "pg3 was available at the start, but not throughout round 2 of round-robin"),
        ({"nodes": ["pg1", "pg2"]}, "pg3 was available at the start"),
        ({"commits": 0}, "no commit succeeded on pg1"),
        (
            {"sqlstates": {DEADLINE_EXCEEDED: 2000}, "problems": {DEADLINE_EXCEEDED: "pg1: no answer"}},
            "such as pg1: no answer",
        ),
    ],
)
def test_read_policy_result_is_inconclusive_if_its_servers_failed(
    consistency_run: MakeRun, facts: Any, said: str
) -> None:
    run = consistency_run([a_policy("primary-only"), a_policy(), a_policy(round=1, **facts)])
    (problem,) = findings.find_validity_problems(run)
    assert said in problem
    found = summarize_run(run)
    assert (found.says, found.doubts) == ("Inconclusive.", ())
    assert [(row.label, row.value) for row in found.rows] == [("round-robin", None), ("primary-only", 0)]
    assert "round-robin" not in found.next[0].answer


def test_anomaly_in_the_primary_only_control_invalidates_the_run(consistency_run: MakeRun) -> None:
    run = consistency_run([a_policy("primary-only", seen=FORK)])
    (problem,) = findings.find_validity_problems(run)
    assert re.search("long-fork.* 58 of 20,000 .*control", problem)


def test_too_few_operations_are_inconclusive_and_the_shortfall_is_reported(consistency_run: MakeRun) -> None:
    few = [AnomalySummary(anomaly=anomaly, chances=700, count=0) for anomaly in ANOMALIES]
    run = consistency_run([a_policy("token-wait", found=few)])
    assert run.answer.says == "Inconclusive."
    assert [row.value for row in run.answer.rows] == [None]
    assert "2,988 more" in run.answer.doubts[0].phrase
    assert tables.tabulate_results(run).loc["token-wait", "own write missed"] == "–"


def test_read_staleness_is_pooled_over_rounds(consistency_run: MakeRun) -> None:
    def stale(versions: dict[int, int], ms: dict[float, int], worst_ms: float, number: int) -> ConsistencyBlock:
        found = AnomalySummary(anomaly="unseen-write", chances=90, count=0, versions=versions, ms=ms, worst_ms=worst_ms)
        reads = [NodeAvailabilityInterval(node="pg2", what="reads", from_ns=0, to_ns=SECOND, operations=1000)]
        return a_policy(found=[found], served=reads, round=number)

    blocks = [stale({1: 60}, {2.5: 60}, 2.4, 0), stale({1: 30, 4: 10}, {2.5: 30, 40.0: 10}, 33, 1)]
    clean, found = tables.tabulate_staleness(consistency_run([a_policy("primary-only"), *blocks])).to_dict("records")
    assert list(found.values()) == ["on and off, mixed", "5 %", "1", "4", "2.5", "33", "33"]
    assert list(clean.values())[1:] == ["none", *["–"] * 5]


def test_violated_policy_guarantee_is_reported(consistency_run: MakeRun) -> None:
    run = consistency_run([a_policy("token-skip", seen={"stale-own-write": 1})])
    assert run.answer.short_warning == "guarantee violated"
    assert "1 of 20,000" in run.answer.doubts[0].phrase
    assert tables.tabulate_guarantee_violations(run).loc["token-skip", "seen anyway"] == "own write missed"


def test_report_omits_throughput_costs_when_cpu_is_shared(consistency_run: MakeRun) -> None:
    used = a_host_cpu(others=1.0, generator=0.0, idle=0.0)
    found = consistency_run([a_policy(seen=OWN, host_cpu=used), a_policy("token-wait")]).answer
    assert found.short_warning == "shared CPU"
    assert "2.3 %" in found.says
    assert "token-wait" in found.next[0].answer
    assert "reads/s" not in found.next[0].answer


def test_every_anomaly_rate_names_its_synchronous_commit_level(consistency_run: MakeRun) -> None:
    applied = a_policy("remote-apply", seen=FORK, levels=["remote_apply"])
    run = consistency_run([a_policy(seen=OWN, levels=["local"]), applied])
    found, drawn = run.answer, build_summary_chart(run)
    assert drawn is not None
    assert all("local" in said for said in (found.says, found.short, found.rows[0].remark, found.next[1].answer))
    assert "remote_apply" in found.rows[1].remark
    for shown in (
        drawn.html(),
        figures.plot_anomalies_against_cost(
            findings.compute_policy_costs(run), findings.compute_anomaly_rates(run)
        ).svg(),
    ):
        assert "local" in shown
        assert "remote_apply" in shown
    for table in (
        tables.tabulate_results,
        tables.tabulate_anomaly_rates,
        tables.tabulate_policy_costs,
        tables.tabulate_staleness,
    ):
        assert list(table(run)["synchronous_commit"]) == ["local", "remote_apply"]


def test_rare_anomaly_is_shown_as_a_count_with_an_upper_bound_on_its_rate(consistency_run: MakeRun) -> None:
    run = consistency_run([a_policy(seen={"stale-own-write": many}, round=n) for n, many in enumerate((0, 0, 16))])
    assert re.fullmatch(
        r"16 in 60,000 \(below 0\.\d\d? %\)", str(tables.tabulate_anomaly_rates(run).iloc[0]["own write missed"])
    )


@pytest.mark.before_release
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(st.sampled_from([0, 700, CHANCES]), st.sampled_from([0, 1, 700])), min_size=2, max_size=2))
def test_policy_is_not_reported_as_safe_if_it_missed_a_write_or_had_too_few_reads(
    consistency_run: MakeRun, counts: list[tuple[int, int]]
) -> None:
    policies: tuple[ReadPolicy, ...] = ("round-robin", "token-any")
    own = [
        AnomalySummary(anomaly="stale-own-write", chances=reads, count=min(missed, reads)) for reads, missed in counts
    ]
    found = consistency_run([a_policy(policy, found=[its]) for policy, its in zip(policies, own, strict=True)]).answer
    safe = {policy for policy, its in zip(policies, own, strict=True) if its.chances == CHANCES and not its.count}
    assert {row.label for row in found.rows if row.value == 0} == safe
    assert {policy for policy in policies if policy in found.next[0].answer} <= safe
    assert (", none of" in found.says) == (bool(safe) and not any(its.count for its in own))
    assert ", none of" not in found.says or any(policy in found.says for policy in safe)


def test_predicted_anomalies_are_compared_with_observed_ones(consistency_run: MakeRun) -> None:
    blocks = [a_policy("primary-only"), a_policy("round-robin", seen=OWN), a_policy("token-wait", seen=FORK)]
    run = consistency_run(blocks, expect_long_fork="round-robin", expect_stale_own_write="token-wait, round-robin")
    compared = tables.tabulate_predictions(run)
    fork, own = compared.loc["commits in opposite orders"], compared.loc["own write missed"]
    assert (fork["it was seen with"], fork["you left out"]) == ("round-robin, token-wait", "token-wait")
    assert (own["you left out"], own["you named, but it rules that out"]) == ("none", "token-wait")
    assert list(tables.tabulate_predictions(consistency_run(blocks, expect_long_fork="")).index) == ["no guess"]


def test_commit_stall_is_reported_with_its_duration_and_policy(consistency_run: MakeRun) -> None:
    applied = a_policy(
        "remote-apply", scenario="replay-held", disturbances=held(3, 7), served=served((0, 3.1), (6.9, 11))
    )
    run = consistency_run([a_policy(), applied])
    assert "Commits stopped for 3.8 s with remote-apply" in run.answer.next[-1].answer
    (row,) = tables.tabulate_longest_stalls(run).to_dict("records")
    assert (row["no commit for, s"], row["no session read for, s"]) == ("3.8", "none")
    assert "during a fault" in figures.plot_stalls(findings.list_completed_blocks(run)).alt
    assert "No fault was injected" in figures.plot_stalls([a_policy()]).alt


def test_read_gap_of_sessions_blocked_on_commit_is_reported(consistency_run: MakeRun) -> None:
    stood = served((0, 3.1), (6.9, 11)) + served(reads_s=(0, 3.2)) + served(reads_s=(7, 11))
    few = [AnomalySummary(anomaly=anomaly, chances=700, count=0) for anomaly in ANOMALIES]
    facts = {"scenario": "replay-held", "disturbances": held(3, 7)}
    blocks = [a_policy("remote-apply", served=stood[1:], **facts), a_policy("token-any", found=few, **facts)]
    run = consistency_run([a_policy(), *blocks])
    assert tables.tabulate_longest_stalls(run).loc[("replay-held", "remote-apply"), "no session read for, s"] == "3.8"
    assert re.search("too few.*token-any", run.answer.next[-1].answer)


@pytest.mark.before_release
def test_each_anomaly_example_is_rendered_as_a_diagram_and_a_table(consistency_run: MakeRun) -> None:
    run = consistency_run([a_policy(seen=dict.fromkeys(WITNESSES, 1))])
    for anomaly in WITNESSES:
        sheet = figures.plot_anomaly_example(findings.find_worst_example(run, anomaly))
        FigureCanvasAgg(sheet).draw()
        assert "not see A" in sheet.alt
        assert len(tables.anomaly_example_operations(findings.find_worst_example(run, anomaly))) == len(
            WITNESSES[anomaly]
        )
    assert re.search(
        "0 on pg1 sees A.*not see B.*2 on pg2.*not see A.*sees B",
        figures.plot_anomaly_example(findings.find_worst_example(run, "long-fork")).alt,
    )
    assert len(tables.tabulate_anomaly_examples(run)) == sum(map(len, WITNESSES.values()))
    clean = consistency_run([a_policy()])
    (example,) = tables.tabulate_anomaly_examples(clean).iloc[0]
    assert "not seen" in example
    assert "not seen" in figures.plot_anomaly_example(findings.find_worst_example(clean, "long-fork")).alt
    FigureCanvasAgg(
        figures.plot_anomalies_against_cost(findings.compute_policy_costs(run), findings.compute_anomaly_rates(run))
    ).draw()


def test_worst_anomaly_example_comes_from_the_fault_free_scenario_if_possible(consistency_run: MakeRun) -> None:
    def missed(worst_ms: float, **facts: Any) -> ConsistencyBlock:
        story = WITNESSES["stale-own-write"]
        return a_policy(
            found=[AnomalySummary(anomaly="stale-own-write", chances=9, count=1, worst_ms=worst_ms, witness=story)],
            **facts,
        )

    steady = [missed(3, policy="token-any"), missed(8, policy="sticky-replica"), missed(5)]
    held_up = [missed(700, scenario="replay-held"), missed(900, scenario="replay-held", policy="token-any")]
    for blocks, policy in ((held_up + steady, "sticky-replica"), ([a_policy(), *held_up], "token-any")):
        found = findings.find_worst_example(consistency_run(blocks), "stale-own-write")
        assert found is not None
        assert found.policy == policy


def test_anomaly_example_labels_nodes_with_their_role_at_the_time(consistency_run: MakeRun) -> None:
    own, alone = WITNESSES["stale-own-write"], [moment("session 3", "read", "pg3", {2: 8}, at, at + 1) for at in (0, 9)]
    for story, promoted_ms, roles in (
        (own, 20, {"pg1": "primary", "pg3": "replica"}),
        (own, 5, {"pg1": "old primary", "pg3": "primary"}),
        (alone, 5, {"pg3": "replica, then primary"}),
    ):
        seen = [AnomalySummary(anomaly="stale-own-write", chances=9, count=1, worst_ms=3, witness=story)]
        block = a_policy(scenario="failover", found=seen, promoted="pg3", promoted_ns=promoted_ms * MS)
        found = findings.find_worst_example(consistency_run([block]), "stale-own-write")
        assert found is not None
        assert found.roles == roles
        FigureCanvasAgg(figures.plot_anomaly_example(found)).draw()


def test_policy_guarantees_depend_on_replication_mode_and_scenario() -> None:
    for policy in POLICIES:
        lost = a_policy(policy, scenario="failover")  # some writers commit with `off`
        assert not list_ruled_out_anomalies(lost), policy
    assert not list_ruled_out_anomalies(a_policy("remote-apply"))
    assert list_ruled_out_anomalies(a_policy("remote-apply", mode="ANY 2")) == {"stale-own-write", "unseen-write"}
    assert "older-than-before" in list_ruled_out_anomalies(a_policy("token-wait").with_changes(on_primary=0))
    assert list_ruled_out_anomalies(a_policy("token-wait").with_changes(on_primary=0.01)) == {"stale-own-write"}
    alike = {policy for policy in POLICIES if "long-fork" in list_ruled_out_anomalies(a_policy(policy))}
    assert alike == {"primary-only", "sticky-replica"}, "all others read from the primary and from replicas"


def test_missed_writes_are_reported_per_commit_level_with_the_think_time(consistency_run: MakeRun) -> None:
    first = [
        ReadsAfterWrite(level=level, reads=100, missed=n, pause_p50_ms=21) for level, n in (("on", 0), ("off", 60))
    ]
    run = consistency_run([a_policy(seen=OWN, first_reads=first)], think_s=0.02, seed=1)
    assert re.search("pause.*20 ms", run.answer.setup)
    assert "mixed" in run.answer.says
    assert "none at on, 60 % at off" in run.answer.adds
    assert list(tables.stale_reads_by_commit_level(run)["missed the write"]) == ["none", "60 %"]
    (row,) = pd.read_csv(export_run(run, "blocks")).itertuples()
    assert (row.levels, row.think_s, row.first_missed, row.long_fork) == ("on,off", 0.02, 60, 64)


@pytest.mark.parametrize(
    ("levels", "mode", "forks", "said"),
    [
        (["on", "off"], "FIRST 2", (5, 6, 7), "remote-apply cannot be compared"),
        (["on"], "FIRST 2", (5, 6, 7), "were rarer"),
        (["on"], "FIRST 2", (0, 60, 70), "inconclusive whether"),
        (["on"], "ANY 2", (5, 6, 7), "; on → remote_apply)"),
        (["on"], "ANY 1", (5, 6, 7), "two things differ"),
    ],
)
def test_remote_apply_is_said_to_reduce_long_forks_only_if_significant_and_unconfounded(
    consistency_run: MakeRun, levels: list[str], mode: str, forks: tuple[int, ...], said: str
) -> None:
    blocks = [a_policy(seen=FORK, levels=levels, mode=mode, round=n) for n in range(3)]
    applied: dict[str, Any] = {"levels": ["remote_apply"], "mode": "FIRST 2"}
    blocks += [a_policy("remote-apply", seen={"long-fork": many}, round=n, **applied) for n, many in enumerate(forks)]
    assert said in consistency_run(blocks).answer.notes[0]
