"""Lab 4's loads with a CPU quota, which a probe sizes."""

import math
import re
from collections import Counter

import pytest
from fixtures.lab_4_cells import (
    FAILING,
    FIRST_LOADS,
    LATER_LOADS,
    ONE_QUERY,
    TURNS,
    capture_text,
    run_cell,
    run_loads,
    serve_backend,
    show_finding,
    start_servers,
)

import labkit
from labkit.clusters.cpu_limits import get_cpu_limit
from labkit.kit.backend.probe import Probe
from labkit.labs.measured_metrics import can_limit_cpu
from labkit.labs.own_stack import homework_job, quota_loads

pytestmark = [
    pytest.mark.usefixtures("lab_data"),
    pytest.mark.skipif(not can_limit_cpu("embedded"), reason="needs CPU quotas"),
]
FIRST_QUOTA, SECOND_QUOTA = 'load_with_quota("before"', 'load_with_quota("after"'


@pytest.fixture(scope="module")
def stack():
    with start_servers(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def used_cpus(monkeypatch):
    """Return the primary's CPU use by query, which each probe then reports at once, with 100 requests/s."""
    cpus = {"get-user": 0.05, "search-users": 0.9}

    def probe_cpus(_primary, request, users):
        return cpus[request.name], Probe(users, 100.0, 300, Counter({500: cpus.get("failures", 0)}))

    monkeypatch.setattr(quota_loads, "_probe_cpus", probe_cpus)
    return cpus


def test_turns_get_a_quota_from_the_probe_alone(lab_4, stack, monkeypatch):
    monkeypatch.setattr(quota_loads, "_PROBE_S", 1.0)
    lab_4.backend.query, lab_4.backend.delay_s = "SELECT count(*) FROM generate_series(1, 50000)", 0
    with serve_backend(stack.primary()) as second:
        lab_4.others.append(second)
        names = lab_4.start(ONE_QUERY, before_url=second.url, allow_quota=True, duration_s=1)
        for cell in (FIRST_LOADS, FIRST_QUOTA, LATER_LOADS, TURNS, SECOND_QUOTA):
            run_cell(cell, names)
    assert list(names["runs"]) == ["after"]
    before, after = map(quota_loads.get_quota, names["limited"].values())
    assert before == after > 0
    assert not any(map(get_cpu_limit, stack.nodes))
    assert f"At {before:g} cores" in show_finding(restarted := lab_4.start())
    assert "CPU use after the move" in capture_text(run_cell, "job.show_limits(", restarted)


def test_quota_is_a_third_of_the_busier_query_and_must_limit_the_primary(lab_4, stack, used_cpus, monkeypatch, capsys):
    names = lab_4.start(allow_quota=True)

    def plan():
        return names["job"].plan_quota(stack, names["reads"], 4, "before", {}, {})

    assert plan() == {"cpus": 0.3, "request": names["backend"].search, "vus": 4, "duration_s": 0.5}  # no more users
    replicas = stack.replicas()
    monkeypatch.setattr(type(stack), "replicas", lambda _: replicas * 5)
    assert not plan()
    used_cpus["search-users"] = 0.12
    assert not plan()
    used_cpus["failures"] = 30
    assert not plan()
    lab_4.backend.node = replicas[0]
    assert not plan()
    reasons = "only 4 users, too few to keep 5 replicas busy.*would hardly limit it.*over 1 %.*the replicas served"
    assert re.search(reasons, capsys.readouterr().out, re.DOTALL)


def test_finding_says_why_a_requested_quota_was_skipped_also_after_a_restart(lab_4, stack, used_cpus):
    names = lab_4.start(ONE_QUERY)
    run_loads(names)
    assert not capture_text(run_cell, FIRST_QUOTA, names)
    assert "quota" not in show_finding(names)
    names["allow_quota"], lab_4.backend.node = True, stack.primary()
    assert "was not run" in show_finding(names)
    reason = capture_text(run_cell, FIRST_QUOTA, names).strip()
    assert f"used only {100 * used_cpus['get-user']:g}" in reason
    run_cell(SECOND_QUOTA, names)
    assert not names["limited"]
    assert reason in show_finding(lab_4.start())


@pytest.mark.usefixtures("used_cpus")
def test_quota_reuses_the_checks_of_its_step_only_directly_after_the_loads(lab_4, stack, monkeypatch, capsys):
    names = lab_4.start(allow_quota=True)
    run_cell(FIRST_LOADS, names)
    lab_4.backend.node = stack.replicas()[0]

    def plan(max_age_s):
        monkeypatch.setattr(homework_job, "_MAX_CHECK_AGE_S", max_age_s)
        return names["job"].plan_quota(stack, names["reads"], 4, "before", {}, {})

    assert plan(math.inf)
    assert not plan(0)
    assert "the replicas served" in capsys.readouterr().out


@pytest.mark.usefixtures("used_cpus")
def test_quota_ends_with_an_interrupted_load(lab_4, stack, monkeypatch):
    def interrupt(*_, **__):
        assert list(map(get_cpu_limit, stack.nodes)) == [0.3, 0.3]
        raise KeyboardInterrupt

    monkeypatch.setattr(labkit, "load_test", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run_cell(FIRST_QUOTA, lab_4.start(allow_quota=True) | {"users": 4})
    assert not any(map(get_cpu_limit, stack.nodes))


def test_invalid_load_fails_the_job_unless_it_had_a_quota(lab_4, stack):
    job, failing = lab_4.start(fail_if="invalid")["job"], {"vus": 1, "duration_s": 0.5, "setup": "none"}
    assert job.record(labkit.load_test(stack, FAILING, **failing), "before with a quota").answer.problems
    job.finish()
    stack.primary().sql("ALTER SEQUENCE numbers RESTART")  # so that the trial execution succeeds
    job.record([labkit.load_test(stack, FAILING, **failing)], "before")
    with pytest.raises(labkit.errors.RunError, match="fail_if"):
        job.finish()
