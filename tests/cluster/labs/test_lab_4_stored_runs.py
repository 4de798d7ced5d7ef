"""The runs that lab 4 of labkit 0.13.0 has stored still open in the lab, and give a finding."""

import re
import zlib

import pytest
from fixtures.lab_4_cells import LATER_LOADS, capture_text, list_ids, run_cell, show_finding, start_servers

import labkit

pytestmark = pytest.mark.usefixtures("lab_data")
QUERIES = ["get-user", "search-users"]
NO_QUOTA = "There is no load with a CPU quota before the move: the primary used only 3 % of a core."


@pytest.fixture(scope="module")
def stack():
    with start_servers(replicas=1) as cluster:
        yield cluster


def build_checks(step):
    """Return the result of a step's check of the nodes, as 0.13.0 stores it."""
    is_before = step == "before"
    columns = {"primary": float(is_before), "replicas": float(not is_before), "scanned_rows": 0.0, "sessions": 0.0}
    columns |= {"latency_s": 0.01, "served_by": "primary" if is_before else "replicas", "counted_rows": 0.0}
    return {name: dict.fromkeys(QUERIES, value) for name, value in columns.items()}


def store_step(names, step, workloads, **facts):
    """Run a step's loads, with the label and the fields of run.json that 0.13.0 gives them."""
    checksum, runs = f"{zlib.crc32(str(names['project']).encode()):08x}", []
    for workload in workloads:
        run = labkit.load_test(names["stack"], workload, vus=4, duration_s=0.5, label=f"lab 4 {step} {checksum}")
        run.update(lab_4_step={"project": checksum, "step": step, "pair": 1})
        if step in ("before", "after"):
            conditions = {"queries": QUERIES, "rows": 100, "indexes": zlib.crc32(b"[]"), "requests": 1, "login_ns": -1}
            run.update(lab_4=conditions | build_checks(step) | {"step": step} | facts)
        runs.append(run)
    return runs


def check_throughput_is_given(finding, query, runs):
    """Check that the finding gives the query's throughput as its table does, in any of the three wordings.

    The two backends are equal, so it is chance whether a change is significant, and whether both queries share a verb.
    """
    before, after, change = labkit.tables.side_by_side(runs, paired=True).loc[query, "requests", "per second"]
    text = finding.replace("\N{NO-BREAK SPACE}", " ").replace("95 % CI ", "")
    line = re.search(r"Throughput\. (.*?) Latency\. ", " ".join(text.split()))[1]
    if "…" in change:
        with_shared_verb = f"{change} for {query}" in line
        with_own_verb = re.search(rf"For {query}, throughput [a-z ]+: {re.escape(change)}\.", line)
        assert with_shared_verb or with_own_verb, (change, line)
    else:
        assert f"from {before} to {after} per second for {query}" in line


def test_lab_goes_on_from_first_loads_of_0_13_0(lab_4):
    store_step(old := lab_4.start(), "before", old["reads"])
    run_cell(LATER_LOADS, names := lab_4.start(vus="auto"))
    finding = show_finding(names)
    assert "each query had 1 pair of loads, with 4 users" in finding.lower()
    assert "other conditions" not in finding


@pytest.mark.parametrize("took_turns", [False, True])
def test_finished_lab_of_0_13_0_gives_its_report(lab_4, stack, took_turns):
    old = lab_4.start()
    reads = {"before": store_step(old, "before", old["reads"], why_no_quota=NO_QUOTA)}
    if took_turns:
        turns = [{"before": request, "after": request} for request in old["reads"]]
        reads["after"] = store_step(old, "after", turns, second_backend=build_checks("before"))
    else:
        reads["after"] = store_step(old, "after", old["reads"])
    (kill,) = store_step(old, "async", ["insert"])
    acknowledged = labkit.audit(kill, on=stack).acknowledged

    names = lab_4.start()
    assert list_ids(names["runs"]) == list_ids(reads)
    finding = show_finding(names)
    assert ("took turns" in finding) == took_turns
    assert NO_QUOTA in finding
    assert f"lost 0 of {acknowledged:,} acknowledged rows with asynchronous replication" in finding
    runs_by_query = names["job"].pool_reads(names["runs"])
    assert list(runs_by_query) == QUERIES
    for query, runs in runs_by_query.items():
        check_throughput_is_given(finding, query, runs)
    assert "share of the table scans" in capture_text(run_cell, "job.show_limits(", names)
