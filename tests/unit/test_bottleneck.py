"""What limited a run is what a change has shown, never how busy something was."""

from __future__ import annotations

import functools
import re
from typing import Any

import pytest
from fix_records import a_host_cpu, a_load
from fix_runs import MakeRun, as_if_asked

from labkit.analysis.formatting import arm_label, percent_interval
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.bottleneck import bottleneck, interventions
from labkit.results.checkers import offered_load
from labkit.results.schema import LoadBlock
from labkit.results.store import Run, read_run

BOTH = ("get-user", "search-users")
USED_UP = a_host_cpu(servers={"pg1": 1.3}, generator=0.6, lab=0.03, others=0.02, idle=0.05)
# Get-user, 1,000 users, 32 connections, servers and generator on two cores: twice the connections cost 28 %.
CROWDED = {"connections doubled": 0.72, "users halved": 1.0, "one load generator more": 0.93}


@pytest.fixture
def make_run(make_run: MakeRun) -> MakeRun:
    """Build runs of one workload by default: each workload has its own verdict, and its own short rounds."""
    return functools.partial(make_run, workloads=("get-user",))


def on_the_primary(run: Run) -> tuple[str, str]:
    """The verdict on get-user, and how it is known."""
    row = bottleneck(run).iloc[0]
    assert (row["workload"], row["arm"]) == ("get-user", "primary-only")
    return row["limit"], row["reason"]


def test_waiting_for_a_connection_is_no_verdict_where_more_of_them_cost_throughput(make_run: MakeRun) -> None:
    run = make_run(workloads=BOTH, host_cpu=USED_UP, changes=CROWDED, pool_busy_fraction=1.0, wait_share=0.97)
    limit, reason = on_the_primary(run)
    assert limit == "host"
    assert "1.95 of 2 cores (servers 1.30, load generator 0.60, lab 0.03, other programs 0.02) were busy" in reason
    assert re.search("nothing.*10 %.*connections −2", reason)
    assert reason.endswith("; 95 % intervals, 4 short rounds")
    assert re.search("CPU.*machine", run.answer.next[1].answer)
    because = tables.bottleneck(run)["because"]
    assert because["get-user", "primary alone"] == reason
    assert re.search("nothing was changed.*interventions_s", because["get-user", "replicas"])
    assert tables.bottleneck(run).loc[("get-user", "replicas"), "connections doubled"] == "not tried"


@pytest.mark.parametrize(
    ("change", "limit"),
    [
        ("connections doubled", "pool"),
        ("users halved", "users"),
        ("one load generator more", "client"),
        ("CPU limit doubled", "servers"),
    ],
)
def test_the_limit_is_what_raised_throughput_however_busy_the_rest(make_run: MakeRun, change: str, limit: str) -> None:
    found, reason = on_the_primary(make_run(host_cpu=USED_UP, changes={**CROWDED, change: 1.4}))
    assert found == limit
    changed = {"pool": "connections", "users": "users", "servers": "CPU limit", "client": "generator"}
    assert changed[limit] in reason.partition("(")[0]
    assert "+4" in reason or "+39" in reason
    assert "4 short rounds) raised throughput, with 1.95 of 2 cores (servers 1.30, " in reason


def test_of_several_changes_that_help_the_surest_names_the_limit(make_run: MakeRun) -> None:
    limit, reason = on_the_primary(make_run(changes={"users halved": 1.2, "connections doubled": 1.6}))
    assert limit == "pool"
    assert reason.index("twice the connections") < reason.index("half the users"), "and the others are told"


def test_a_run_that_ended_before_its_short_rounds_gives_no_advice_about_them(make_run: MakeRun) -> None:
    run = as_if_asked(make_run(host_cpu=USED_UP), "read-scaling", interventions_s=20.0)
    run.mark("failed", "interrupted by SIGTERM")
    limit, reason = on_the_primary(read_run(run.path))
    assert limit == "unknown"
    assert "did not reach" in reason


@pytest.mark.parametrize("when", ["while it was measured", "in the short rounds afterwards"])
def test_on_a_machine_that_others_used_nothing_is_told(make_run: MakeRun, when: str) -> None:
    run = make_run(host_cpu=USED_UP, changes={"connections doubled": 1.5})
    shared = a_host_cpu(others=0.98, idle=0.02)
    short = when == "in the short rounds afterwards"
    run.update(blocks=[b.changed(host_cpu=shared) if bool(b.intervention) is short else b for b in run.blocks])
    limit, reason = on_the_primary(run)
    assert limit == "unknown"
    assert reason == f"other programs used 0.98 of 2 cores {when}"


def test_without_short_rounds_there_is_no_verdict(make_run: MakeRun) -> None:
    run = make_run(
        workloads=BOTH, host_cpu=USED_UP, wait_share=0.97, pool_busy_fraction=1.0, generator_cpu_percent=99.0
    )
    assert set(bottleneck(run)["limit"]) == {"unknown"}
    assert interventions(run).empty
    assert tables.bottleneck(run)["limit"].tolist() == ["unknown"] * 4


# In four rounds: +11 % and +7 % with intervals from below zero to far above 10 %.
SCATTERED: dict[str, tuple[float, ...]] = {
    "connections doubled": (0.98, 1.25, 1.05, 1.18),
    "users halved": (1.15, 0.96, 1.14, 1.05),
}


def test_what_could_not_be_shown_to_help_is_not_said_not_to_help(make_run: MakeRun) -> None:
    """Absence of evidence: an interval that reaches from a loss to a gain shows neither, however busy the machine."""
    run = make_run(host_cpu=USED_UP, changes=SCATTERED)
    tried = interventions(run)
    assert (tried["low"] < 0).all()
    assert (tried["high"] > 0.1).any()
    limit, reason = on_the_primary(run)
    assert limit == "unknown"
    assert reason.startswith("1.95 of 2 cores (")
    said = (
        "were busy, and nothing that was tried could be shown to raise throughput, nor that it gains less than 10 %: "
    )
    assert said + "twice the connections +1" in reason
    limit, reason = on_the_primary(make_run(host_cpu=a_host_cpu(), changes=SCATTERED))
    assert limit == "unknown"
    assert reason.startswith("only 1.50 of 2 cores")


def test_a_change_that_was_not_measured_in_every_round_costs_the_others_nothing(make_run: MakeRun) -> None:
    """A busy machine may not start one more load generator in time."""
    whole = make_run(host_cpu=USED_UP, changes={**CROWDED, "connections doubled": 1.4})
    last, before = "one load generator more", interventions(whole).set_index("intervention")

    def without(*rounds: int, change: str = last) -> Run:
        kept = [b for b in whole.blocks_of(LoadBlock) if b.intervention != change or b.round not in rounds]
        whole.update(blocks=kept)
        return read_run(whole.path)

    run = without(1)
    found = interventions(run).set_index("intervention")
    assert found["n"].to_dict() == {"connections doubled": 4, "users halved": 4, last: 3}
    for name in ("connections doubled", "users halved"):
        assert found.loc[name, "relative"] == pytest.approx(before.loc[name, "relative"], abs=0.01)
    assert found["low"].notna().all()
    run = without(2)
    assert interventions(run).set_index("intervention")["low"].isna().to_dict()[last]
    assert on_the_primary(run)[0] == "pool", "what was shown is shown"
    run = without(0, 1, 2, 3, change="connections doubled")
    limit, reason = on_the_primary(run)
    assert limit == "unknown"
    assert "too few" in reason
    assert last in reason
    run = without(0, 1, 2, 3, change="nothing")
    assert on_the_primary(run)[0] == "unknown"
    assert interventions(run).empty


MORE = ("primary-only", "primary-only-more-connections")


def with_more_connections(make_run: MakeRun, times: float, **facts: Any) -> Run:
    """A run with an arm that differs in its connections alone: 8 instead of 4, and answers so many times as much."""
    facts = {"arms": MORE, "rounds": 4, "host_cpu": USED_UP, "changes": SCATTERED} | facts
    return make_run(rates={("get-user", MORE[1]): 1000.0 * times}, **facts)


def test_an_arm_with_more_connections_is_heard_as_the_comparison_of_arms_is(make_run: MakeRun) -> None:
    """The short rounds alone show nothing (SCATTERED), while the head says that more connections answered more."""
    run = with_more_connections(make_run, 1.2)
    (more,) = compare.arms(run, ["requests_per_s"]).itertuples()
    said = percent_interval(more.relative_low, more.relative_high)
    limit, reason = on_the_primary(run)
    assert limit == "pool"
    assert reason.startswith("8 connections instead of 4 (+")
    assert f"95 % interval {said}, 4 measured rounds) raised throughput, with 1.95 of 2 cores" in reason
    assert bottleneck(run)["limit"].tolist() == ["pool", "unknown"], "nothing was tried on the arm that has them"
    row = tables.bottleneck(run).loc[("get-user", arm_label(MORE[0]))]
    assert row["more connections, in the measured rounds"].startswith("4 → 8: +")
    assert row["connections doubled"].startswith("+1"), "the short rounds stay in sight"
    assert on_the_primary(with_more_connections(make_run, 1.2, changes={}))[0] == "pool", "without short rounds too"


def test_an_arm_whose_connections_cost_throughput_speaks_for_the_short_rounds(make_run: MakeRun) -> None:
    cost = {**CROWDED, "connections doubled": 1.4}
    assert on_the_primary(make_run(host_cpu=USED_UP, changes=cost))[0] == "pool", "which those alone would name"
    limit, reason = on_the_primary(with_more_connections(make_run, 0.72, changes=cost))
    assert limit == "host"
    assert re.search("nothing.*10 %.*8 connections.*4 −2", reason)
    assert ", 4 measured rounds), half the users" in reason
    assert "twice the connections" not in reason
    limit, reason = on_the_primary(with_more_connections(make_run, 0.72, changes={}))
    assert limit == "unknown"
    assert re.search("nothing but connections.*interventions_s", reason)
    # Two rounds give no interval: then the short rounds are heard.
    limit, reason = on_the_primary(with_more_connections(make_run, 1.2, rounds=2, changes=CROWDED))
    assert limit == "host"
    assert "twice the connections" in reason


def test_nothing_is_told_from_more_connections_on_a_machine_that_others_used(make_run: MakeRun) -> None:
    run = with_more_connections(make_run, 1.5)
    shared = a_host_cpu(others=0.98, idle=0.02)
    run.update(blocks=[b.changed(host_cpu=shared) if b.arm == MORE[1] else b for b in run.blocks])
    said = "other programs used 0.98 of 2 cores while more connections were measured"
    assert on_the_primary(run) == ("unknown", said)


def test_a_rate_that_was_answered_is_its_own_limit(make_run: MakeRun) -> None:
    limit, reason = on_the_primary(make_run(offered_per_s=1000.0, host_cpu=a_host_cpu()))
    assert limit == "offered"
    assert re.search(r"^1,000 requests/s.* (99\d|1,00\d) ", reason)
    limit, _ = on_the_primary(make_run(offered_per_s=1500.0, host_cpu=a_host_cpu()))
    assert limit == "unknown", "a third of it was not answered"


def test_users_who_think_are_their_own_limit_unless_the_machine_is(make_run: MakeRun) -> None:
    thinking: dict[str, Any] = {"vus": 50, "think_s": 0.048}  # 1,000/s of at most 1,042/s
    limit, reason = on_the_primary(make_run(**thinking, host_cpu=a_host_cpu()))
    assert limit == "offered"
    assert "users who think 0.048 s ask for 1,042 requests/s at most" in reason
    assert on_the_primary(make_run(**thinking, host_cpu=USED_UP))[0] == "unknown"
    assert on_the_primary(make_run(vus=50, think_s=0.03, host_cpu=a_host_cpu()))[0] == "unknown", "they wait as well"


def test_requests_that_were_dropped_were_not_answered() -> None:
    met = a_load(vus=None, offered_per_s=100.0, measured=100, requests=100)
    assert offered_load.explain_load_limit([met]) is not None
    assert offered_load.explain_load_limit([met.changed(dropped=1)]) is None
    assert offered_load.explain_load_limit([a_load(vus=4.0)]) is None, (
        "users who do not think ask as fast as they are answered"
    )


def test_a_fifth_that_was_not_answered_is_no_chance_though_requests_are_few() -> None:
    """200 requests/s for 1.3 s, 0.3 s of it warm-up: three blocks that answered 162/s, as a busy machine did."""
    facts = {"vus": None, "offered_per_s": 200.0, "arrival": "poisson", "requests": 260}
    facts |= {"warm_until_ns": 300_000_000, "to_ns": 1_300_000_000}
    assert offered_load.explain_load_limit([a_load(**facts, measured=162)] * 3) is None
    assert re.search(
        "^200 requests/s.* 195 ", str(offered_load.explain_load_limit([a_load(**facts, measured=195)] * 3))
    )
    fewer = facts | {"requests": 230}  # by chance fewer came, and all of them were answered
    assert offered_load.explain_load_limit([a_load(**fewer, measured=176)] * 3) is not None
