"""A bottleneck is identified by an intervention that raises throughput, never by utilization alone."""

import functools
import re
from typing import Any

import pytest
from fixtures.run_records import a_host_cpu, a_load
from fixtures.synthetic_runs import MakeRun, as_if_asked

from labkit._internal.number_formatting import format_percent_interval
from labkit.analysis.formatting import arm_label
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.bottleneck import bottleneck, interventions
from labkit.results.checkers import offered_load
from labkit.results.schema import LoadBlock
from labkit.results.store import Run, read_run

pytestmark = pytest.mark.slow

BOTH = ("get-user", "search-users")
SATURATED = a_host_cpu(servers={"pg1": 1.3}, generator=0.6, lab=0.03, others=0.02, idle=0.05)
# Get-user, 1,000 users, 32 connections, servers and generator on two cores: twice the connections cost 28 %.
CROWDED = {"connections doubled": 0.72, "users halved": 1.0, "one load generator more": 0.93}


@pytest.fixture
def make_run(make_run: MakeRun) -> MakeRun:
    """Build runs of one workload by default: each workload has its own verdict, and its own short rounds."""
    return functools.partial(make_run, workloads=("get-user",))


def primary_bottleneck(run: Run) -> tuple[str, str]:
    """Return the bottleneck of get-user on the primary alone, and the reason for it."""
    row = bottleneck(run).iloc[0]
    assert (row["workload"], row["arm"]) == ("get-user", "primary-only")
    return row["limit"], row["reason"]


def test_busy_pool_is_not_the_bottleneck_when_more_connections_lower_throughput(make_run: MakeRun) -> None:
    run = make_run(workloads=BOTH, host_cpu=SATURATED, changes=CROWDED, pool_busy_fraction=1.0, wait_share=0.97)
    limit, reason = primary_bottleneck(run)
    assert limit == "host"
    assert "1.95 of 2 cores (servers 1.3, load generator 0.6, lab 0.03, other programs 0.02) were busy" in reason
    assert re.search("no intervention.*10 %.*connections −2", reason)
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
def test_bottleneck_is_the_resource_whose_change_raised_throughput(make_run: MakeRun, change: str, limit: str) -> None:
    found, reason = primary_bottleneck(make_run(host_cpu=SATURATED, changes={**CROWDED, change: 1.4}))
    assert found == limit
    changed = {"pool": "connections", "users": "users", "servers": "CPU limit", "client": "generator"}
    assert changed[limit] in reason.partition("(")[0]
    assert "+4" in reason or "+39" in reason
    assert "4 short rounds) raised throughput, with 1.95 of 2 cores (servers 1.3, " in reason


def test_small_significant_gain_names_the_bottleneck_but_is_not_called_a_rise(make_run: MakeRun) -> None:
    run = make_run(host_cpu=SATURATED, changes={**CROWDED, "connections doubled": 1.07})
    limit, reason = primary_bottleneck(run)
    assert limit == "pool"
    assert "raised" not in reason
    effects = interventions(run)
    ratios = effects["after_per_s"] / effects["before_per_s"]
    assert effects["relative"].tolist() == pytest.approx((ratios - 1).tolist(), abs=1e-12)


def test_most_certain_of_several_throughput_gains_determines_the_bottleneck(make_run: MakeRun) -> None:
    limit, reason = primary_bottleneck(make_run(changes={"users halved": 1.2, "connections doubled": 1.6}))
    assert limit == "pool"
    assert reason.index("twice the connections") < reason.index("half the users"), "the other gains are listed too"


def test_bottleneck_is_unknown_if_the_run_ended_before_its_probing_rounds(make_run: MakeRun) -> None:
    run = as_if_asked(make_run(host_cpu=SATURATED), "read-scaling", interventions_s=20.0)
    run.set_status("failed", "interrupted by SIGTERM")
    limit, reason = primary_bottleneck(read_run(run.path))
    assert limit == "unknown"
    assert "did not reach" in reason


@pytest.mark.parametrize("when", ["while it was measured", "in the short rounds afterwards"])
def test_bottleneck_is_unknown_when_other_programs_used_the_cpu(make_run: MakeRun, when: str) -> None:
    run = make_run(host_cpu=SATURATED, changes={"connections doubled": 1.5})
    shared = a_host_cpu(others=0.98, idle=0.02)
    short = when == "in the short rounds afterwards"
    run.update(blocks=[b.with_changes(host_cpu=shared) if bool(b.intervention) is short else b for b in run.blocks])
    limit, reason = primary_bottleneck(run)
    assert limit == "unknown"
    assert reason == f"other programs used 0.98 of 2 cores {when}"


def test_bottleneck_is_unknown_without_probing_rounds(make_run: MakeRun) -> None:
    run = make_run(
        workloads=BOTH, host_cpu=SATURATED, wait_share=0.97, pool_busy_fraction=1.0, generator_cpu_percent=99.0
    )
    assert set(bottleneck(run)["limit"]) == {"unknown"}
    assert interventions(run).empty
    assert tables.bottleneck(run)["limit"].tolist() == ["unknown"] * 4


# In four rounds: +11 % and +7 % with intervals from below zero to far above 10 %.
NOISY: dict[str, tuple[float, ...]] = {
    "connections doubled": (0.98, 1.25, 1.05, 1.18),
    "users halved": (1.15, 0.96, 1.14, 1.05),
}


def test_inconclusive_probing_rounds_leave_the_bottleneck_unknown(make_run: MakeRun) -> None:
    """Absence of evidence: an interval that reaches from a loss to a gain shows neither, however busy the machine."""
    run = make_run(host_cpu=SATURATED, changes=NOISY)
    tried = interventions(run)
    assert (tried["low"] < 0).all()
    assert (tried["high"] > 0.1).any()
    limit, reason = primary_bottleneck(run)
    assert limit == "unknown"
    assert reason.startswith("1.95 of 2 cores (")
    said = "were busy, and no intervention raised throughput significantly, but a gain of 10 % cannot be ruled out: "
    assert said + "twice the connections +1" in reason
    limit, reason = primary_bottleneck(make_run(host_cpu=a_host_cpu(), changes=NOISY))
    assert limit == "unknown"
    assert reason.startswith("only 1.5 of 2 cores")


def test_missing_rounds_of_one_bottleneck_probe_do_not_affect_the_other_probes(make_run: MakeRun) -> None:
    """A busy machine may not start one more load generator in time."""
    whole = make_run(host_cpu=SATURATED, changes={**CROWDED, "connections doubled": 1.4})
    last, before = "one load generator more", interventions(whole).set_index("intervention")

    def without(*rounds: int, change: str = last) -> Run:
        kept = [b for b in whole._blocks_of(LoadBlock) if b.intervention != change or b.round not in rounds]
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
    assert primary_bottleneck(run)[0] == "pool", "a significant gain still counts"
    run = without(0, 1, 2, 3, change="connections doubled")
    limit, reason = primary_bottleneck(run)
    assert limit == "unknown"
    assert "too few" in reason
    assert "one more load generator" in reason
    run = without(0, 1, 2, 3, change="nothing")
    assert primary_bottleneck(run)[0] == "unknown"
    assert interventions(run).empty


MORE = ("primary-only", "primary-only-more-connections")


def with_more_connections(make_run: MakeRun, times: float, **facts: Any) -> Run:
    """Build a run whose second arm has 8 connections instead of 4, and `times` times the throughput."""
    facts = {"arms": MORE, "rounds": 4, "host_cpu": SATURATED, "changes": NOISY} | facts
    return make_run(rates={("get-user", MORE[1]): 1000.0 * times}, **facts)


def test_higher_throughput_with_more_connections_identifies_the_pool_as_the_bottleneck(make_run: MakeRun) -> None:
    """The short rounds are inconclusive (NOISY), but the measured rounds show a gain from more connections."""
    run = with_more_connections(make_run, 1.2)
    (more,) = compare.arms(run, ["requests_per_s"]).itertuples()
    said = format_percent_interval(more.relative_low, more.relative_high)
    limit, reason = primary_bottleneck(run)
    assert limit == "pool"
    assert reason.startswith("8 connections instead of 4 (+")
    assert f"95 % interval {said}, 4 measured rounds) raised throughput, with 1.95 of 2 cores" in reason
    assert bottleneck(run)["limit"].tolist() == ["pool", "unknown"], "nothing was tried on the arm that has them"
    row = tables.bottleneck(run).loc[("get-user", arm_label(MORE[0]))]
    assert row["more connections, in the measured rounds"].startswith("4 → 8: +")
    assert row["connections doubled"].startswith("+1"), "the short rounds are still shown"
    assert primary_bottleneck(with_more_connections(make_run, 1.2, changes={}))[0] == "pool", "without short rounds too"


def test_lower_measured_throughput_with_more_connections_overrides_the_probing_rounds(make_run: MakeRun) -> None:
    cost = {**CROWDED, "connections doubled": 1.4}
    assert primary_bottleneck(make_run(host_cpu=SATURATED, changes=cost))[0] == "pool", (
        "the verdict of the short rounds alone"
    )
    limit, reason = primary_bottleneck(with_more_connections(make_run, 0.72, changes=cost))
    assert limit == "host"
    assert re.search("no intervention.*10 %.*8 connections.*4 −2", reason)
    assert ", 4 measured rounds), half the users" in reason
    assert "twice the connections" not in reason
    limit, reason = primary_bottleneck(with_more_connections(make_run, 0.72, changes={}))
    assert limit == "unknown"
    assert re.search("nothing but connections.*interventions_s", reason)
    # Two rounds give no interval: the short rounds decide.
    limit, reason = primary_bottleneck(with_more_connections(make_run, 1.2, rounds=2, changes=CROWDED))
    assert limit == "host"
    assert "twice the connections" in reason


def test_bottleneck_is_unknown_when_the_arm_with_more_connections_had_cpu_interference(make_run: MakeRun) -> None:
    run = with_more_connections(make_run, 1.5)
    shared = a_host_cpu(others=0.98, idle=0.02)
    run.update(blocks=[b.with_changes(host_cpu=shared) if b.arm == MORE[1] else b for b in run.blocks])
    said = "other programs used 0.98 of 2 cores while more connections were measured"
    assert primary_bottleneck(run) == ("unknown", said)


def test_offered_rate_is_reported_as_the_throughput_limit_only_when_fully_served(make_run: MakeRun) -> None:
    limit, reason = primary_bottleneck(make_run(offered_per_s=1000.0, host_cpu=a_host_cpu()))
    assert limit == "offered"
    assert re.search(r"^1,000 requests/s.* (99\d|1,00\d) ", reason)
    limit, _ = primary_bottleneck(make_run(offered_per_s=1500.0, host_cpu=a_host_cpu()))
    assert limit == "unknown", "a third of the offered load was not served"


def test_think_time_is_the_limit_unless_the_host_is_saturated(make_run: MakeRun) -> None:
    thinking: dict[str, Any] = {"vus": 50, "think_s": 0.048}  # 1,000/s of at most 1,042/s
    limit, reason = primary_bottleneck(make_run(**thinking, host_cpu=a_host_cpu()))
    assert limit == "offered"
    assert "users with a think time of 0.048 s can send at most 1,042 requests/s" in reason
    assert primary_bottleneck(make_run(**thinking, host_cpu=SATURATED))[0] == "unknown"
    assert primary_bottleneck(make_run(vus=50, think_s=0.03, host_cpu=a_host_cpu()))[0] == "unknown", (
        "they wait as well"
    )


def test_offered_load_is_not_the_limit_with_dropped_requests_or_without_think_time() -> None:
    met = a_load(vus=None, offered_per_s=100.0, measured=100, requests=100)
    assert offered_load.explain_why_limited_by_offered_load([met]) is not None
    assert offered_load.explain_why_limited_by_offered_load([met.with_changes(dropped=1)]) is None
    assert offered_load.explain_why_limited_by_offered_load([a_load(vus=4.0)]) is None, (
        "without think time, users send as fast as they are served"
    )


def test_shortfall_of_20_percent_is_not_mistaken_for_poisson_noise() -> None:
    """200 requests/s for 1.3 s, 0.3 s of it warm-up: three blocks that served 162/s, as a busy machine did."""
    facts = {"vus": None, "offered_per_s": 200.0, "arrival": "poisson", "requests": 260}
    facts |= {"warm_until_ns": 300_000_000, "to_ns": 1_300_000_000}
    assert offered_load.explain_why_limited_by_offered_load([a_load(**facts, measured=162)] * 3) is None
    assert re.search(
        "^200 requests/s.* 195 ",
        str(offered_load.explain_why_limited_by_offered_load([a_load(**facts, measured=195)] * 3)),
    )
    fewer = facts | {"requests": 230}  # by chance fewer arrived, and all were served
    assert offered_load.explain_why_limited_by_offered_load([a_load(**fewer, measured=176)] * 3) is not None
