"""The opening of the main report, on seeded simulated results with each verdict."""

import re

import numpy as np
import pytest
from bs4 import BeautifulSoup
from fixtures.run_records import a_host_cpu

import labkit
from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.number_formatting import format_relative_change
from labkit.analysis.formatting import format_row_interval
from labkit.analysis.html_charts.change_chart import choose_row_colour
from labkit.analysis.summaries import plain_text
from labkit.results.schema import ArmTimeSlices, InterleavedResult

pytestmark = pytest.mark.slow

WORKLOADS, QUOTA = ("get-user", "search-users"), "get-user, 0.25 CPU each"
# verdict: the true ratio, the noise of a turn, the row's words and its colour
RESULTS = {
    "higher": (1.4, 0.01, "rose", "blue"),
    "slightly higher": (1.06, 0.01, "was slightly higher", "sky"),
    "about the same": (1.0, 0.04, "did not change significantly", "grey"),
    "slightly lower": (0.93, 0.01, "was slightly lower", "yellow"),
    "lower": (0.7, 0.01, "fell", "red"),
    "inconclusive": (1.0, 0.4, "did not change significantly", "grey"),
}


def simulate_turns(workload, verdict, rng, **fields):
    ratio, noise, *_ = RESULTS[verdict]
    deviations = rng.uniform(0.8, 1.2, 3) * noise
    rates = {PRIMARY_ONLY: np.full(6, 10_000), REPLICAS: 10_000 * ratio * np.exp([*deviations, *-deviations])}
    arms = {
        arm: ArmTimeSlices(nodes=["pg1"], connections=4, responses=values.astype(int).tolist(), seconds=[1.0] * 6)
        for arm, values in rates.items()
    }
    return InterleavedResult(workload=workload, turn_s=0.02, arms=arms, **fields)


def make_busy_run(make_run, **recipe):
    busy = a_host_cpu(idle=0.05, generator=0.95)
    return make_run(**{"rounds": 3, "block_s": 1.0, "rate": 200.0, "vus": 5, "host_cpu": busy} | recipe)


def check_length(opening):
    words = [word for word in opening.split() if re.search("[a-z]", word)]
    assert len(words) <= 70, opening


def test_opening_gives_each_rows_verdict_with_its_interval_and_the_limit(make_run):
    stored, rng = make_busy_run(make_run), np.random.default_rng(1)
    # Equal verdicts share a sentence, and different ones get one each.
    pairs = [
        ("inconclusive", "inconclusive"),
        ("higher", "higher"),
        ("slightly lower", "about the same"),
        ("slightly higher", "higher"),
        ("inconclusive", "lower"),
        ("slightly lower", "slightly lower"),
    ]
    for verdicts, with_quota in zip(pairs, RESULTS, strict=True):
        turns = [simulate_turns(workload, verdict, rng) for workload, verdict in zip(WORKLOADS, verdicts, strict=True)]
        stored.update(interleaved=[*turns, simulate_turns(QUOTA, with_quota, rng, node_cpus=0.25)])
        answer = labkit.open_run(stored.path).answer
        check_length(answer.heading)
        assert " ".join(plain_text.render_summary(answer).split()).count(answer.heading) == 1
        assert [row.verdict for row in answer.rows[:3]] == [*verdicts, with_quota]
        assert [choose_row_colour(row) for row in answer.rows[:3]] == [RESULTS[v][3] for v in (*verdicts, with_quota)]

        shared, quota = answer.heading.split("With a CPU quota")
        assert "CPU went from 60 to 60 %" in shared
        for workload, row in zip(WORKLOADS, answer.rows, strict=False):
            (sentence,) = (sentence for sentence in shared.split(". ") if workload in sentence)
            assert f"hroughput {RESULTS[row.verdict][2]}:" in sentence
            assert f"{format_relative_change(row.change)} ({format_row_interval(row)})" in sentence.replace(
                "95 % CI ", ""
            )
        assert RESULTS[with_quota][2] in quota
        assert ("40 % more" if with_quota == "higher" else format_row_interval(answer.rows[2])) in quota
        assert "The limit was probably the machine's 2 cores" in shared


@pytest.mark.parametrize(
    ("recipe", "verdict", "node_cpus", "cause"),
    [
        ({"host_cpu": a_host_cpu()}, "about the same", None, "does not show what limited"),
        (
            {"changes": {"connections doubled": 1.5}},
            "about the same",
            None,
            "The limit was the number of connections",
        ),
        ({"host_cpu": a_host_cpu()}, "higher", 1.0, "does not show what limited"),  # no node reached its quota
    ],
)
def test_opening_names_only_a_cause_that_the_run_shows(make_run, recipe, verdict, node_cpus, cause):
    run = make_busy_run(make_run, workloads=WORKLOADS[:1], **recipe)
    run.update(interleaved=[simulate_turns(WORKLOADS[0], verdict, np.random.default_rng(1), node_cpus=node_cpus)])
    opening = labkit.open_run(run.path).answer.heading
    assert cause in opening
    assert "2 cores" not in opening


def test_reason_for_a_skipped_quota_is_below_the_opening(make_run):
    run, rng = make_busy_run(make_run), np.random.default_rng(1)
    reason = "the servers and the load generator would need 1.5 cores, and this machine has 1"
    skipped = InterleavedResult(workload=QUOTA, node_cpus=0.25, skipped=reason)
    run.update(interleaved=[*(simulate_turns(workload, "slightly lower", rng) for workload in WORKLOADS), skipped])
    page = BeautifulSoup(labkit.report(labkit.open_run(run.path)).read_text(encoding="utf-8"), "html.parser")
    check_length(opening := page.select_one("p.says").get_text())
    assert "was skipped" in opening
    assert reason in " ".join(page.select_one("div.cards").get_text().split())
