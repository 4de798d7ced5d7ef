"""The programs of docs/python.md#the-kit and short forms of labs 2 and 3, each followed by assertions.

Sizes, durations and load are cut down, unless LABKIT_AS_WRITTEN=1 is set: as written they take four minutes.
"""

import os
import re
import subprocess
import sys

from labkit._internal import paths

SHORTER = {"1_000_000": "100_000", "duration_s=30": "duration_s=4", r"duration_s=(10|5|3)\b": "duration_s=2"}
SHORTER[r"sleep\(5\)"] = "sleep(2.5)"
# The sampler needs three seconds to give up on a container that hangs while it dies, and more on a busy machine.
SHORTER[r"cluster\.replicas\(\)\[0\]\.kill\(\)"] = """(victim := cluster.replicas()[0]).kill()
    from labkit.clusters.waiting import wait_until
    from labkit.results.schema.events import ProbeFailed
    failed = lambda: [(event.node, event.probe) for event in reads.run.events_of(ProbeFailed)]
    wait_until(lambda: (victim.name, "server") in failed(), 60, "the sampler to notice")"""
# A closed loop without think time takes all the CPU it can get. Only the interleaved turns and the index need one.
LIGHTER = {
    "users=100_000": "users=30_000",
    '"primary", vus=1000,': '"primary", vus=1000, think_s=2,',
    '"replicas", vus=1000,': '"replicas", vus=1000, think_s=0.3,',
    r"\}, duration_s=2": "}, vus=1, duration_s=2",
    r'("insert", vus=\d+)': r"\1, think_s=0.05",
    "rate=500": "rate=100",
    "vus=50": "vus=50, think_s=0.2",
    '"replicas", duration_s': '"replicas", think_s=0.05, duration_s',
    r"(duration_s=\d)": r"\1, warmup_s=0.1",
    "100000": "1000",
}

FAILOVER_PROGRAM = """
import time

cluster.synchronous("ANY", 1)
old = cluster.primary()

with labkit.background_load(cluster, "insert", vus=10) as writes:
    writes.wait_for_acknowledged(100)
    time.sleep(3)  # only for the plot, as is the pause after the kill
    old.kill()
    time.sleep(1)


def received(node):
    return node.sql("SELECT pg_last_wal_receive_lsn() - '0/0' AS position").position[0]


other, new = sorted(cluster.replicas(), key=received)
new.sql("SELECT pg_promote()")
other.repoint(new)

audit = labkit.audit(writes.run, on=new)
audit.acknowledged, audit.lost, audit.unknown  # counts; the keys are available too
writes.run.plot(["throughput", "errors"])  # the kill is marked on the time axis
"""
CHANGE_PROGRAM = """
before = labkit.load_test(cluster, "search-users", vus=20, duration_s=5)
cluster.primary().sql("DROP INDEX users_names")
after = labkit.load_test(cluster, "search-users", vus=20, duration_s=5)
labkit.compare(before, after)

cluster.primary().configure({"shared_buffers": "16MB"}, restart=True)
"""
UNDO_PROGRAM = """
cluster.primary().sql("CREATE INDEX users_names ON users (second_name text_pattern_ops, first_name text_pattern_ops)")
cluster.primary().configure({"shared_buffers": None}, restart=True)
"""
READS_DURING_WRITES_PROGRAM = """
with labkit.background_load(cluster, "insert", rate=500):
    reads = labkit.load_test(cluster, "get-user", on="replicas", vus=50, duration_s=10)
reads.plot(["latency", "lag"])
"""
DEAD_REPLICA_PROGRAM = """
with labkit.background_load(cluster, "get-user", on="replicas", vus=50) as reads:
    time.sleep(5)
    cluster.replicas()[0].kill()
    time.sleep(5)
reads.run.plot(["throughput", "errors"])
"""
DISTANCE_PROGRAM = """
with labkit.cluster(replicas=2, settings={"fsync": "on"}) as cluster:
    cluster.synchronous("ANY", 1)
    runs = {}
    for delay_ms in (0, 1, 5, 25):
        for replica in cluster.replicas():
            cluster.delay(replica, delay_ms)
        runs[f"{delay_ms} ms"] = labkit.load_test(cluster, "insert", vus=4, duration_s=3)
labkit.plots.side_by_side(runs, ["latency"])
"""
OWN_QUERY_PROGRAM = r"""
cluster.primary().sql("CREATE TABLE orders AS SELECT i AS id, md5(i::text) AS note FROM generate_series(1, 100000) i")
cluster.primary().sql("CREATE INDEX ON orders (id)")
cluster.wait_for_catchup()
run = labkit.load_test(
    cluster, "\\set id random(1, 100000)\nSELECT note FROM orders WHERE id = :id", on="replicas", duration_s=5
)
"""

READS = """
assert before.passed and after.passed, (before.problem, after.problem)
assert len(after.table()) == 1 and after.table().errors[0] == 0
assert set(before.requests().node) == {"pg1"} and set(after.requests().node) == {"pg2", "pg3"}
usage = after.resources()
cpu = usage.pivot_table(index="second", columns="node", values="cpu_percent", dropna=False)
assert list(cpu.index) == list(after.per_second().second)
# Docker's readings are up to a second old and include the health check: too coarse for so short a load.
assert cluster.provider == "docker" or cpu.pg1.mean() < min(cpu.pg2.mean(), cpu.pg3.mean())
assert dict(zip(usage.node, usage.role)) == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
figure = labkit.plots.side_by_side(runs, ["cpu", "memory", "disk", "load_average"])
assert [len(ax.lines) for ax in figure.axes][:2] == [3, 3] and len(figure.axes) == 8
"""
INTERLEAVED = """
change, p50, p99 = run.answer.rows
assert [row.measure for row in (change, p50, p99)] == ["requests/s", "p50, ms", "p99, ms"]
assert change.low < change.change < change.high and "95 % CI" in str(run.answer)
assert list(run.table().arm) == ["primary only", "replicas"]
"""
FAILOVER = """
assert audit.lost == 0 and audit.acknowledged > 0 and audit.passed, audit
assert audit.unknown <= 10 and len(audit.acknowledged_keys) == audit.acknowledged
assert list(labkit.frames.faults(writes.run).what) == ["kill pg1"]
assert writes.run.passed, writes.run.problem
cluster.rejoin(old)
cluster.synchronous("off")
"""
CHANGE = """
assert labkit.compare(before, after).loc["p50_ms", "relative"] > 0
assert cluster.primary().sql("SHOW shared_buffers").shared_buffers[0] == "16MB"
"""
UNDO = """
assert cluster.primary().sql("SHOW shared_buffers").shared_buffers[0] != "16MB"
cluster.wait_streaming()  # the next load may end before the replicas have reconnected
"""
READS_DURING_WRITES = """
assert reads.passed and reads.resources().query("role == 'replica'").lag_bytes.notna().any()
assert cluster.primary().sql("SELECT count(DISTINCT load) FROM labkit_inserts").iloc[0, 0] == 2
"""
DEAD_REPLICA = """
(survivor,) = cluster.replicas()
(killed_s,) = labkit.frames.faults(reads.run).second
served = reads.run.requests().query("outcome == 'ok'")
dead_s = reads.run.requests().query("outcome != 'ok'").second.min()  # a busy Docker engine takes seconds to kill
earlier, later = served.query("second < @killed_s"), served.query("second > @dead_s + 1")
assert set(later.node) == {survivor.name}
assert "down" in set(reads.run.resources().role)
assert len(reads.run.plot("cpu").axes) == 1
cluster = labkit.up("homework", provider=cluster.provider)
"""
MEDIANS = """
medians = {int(name.split()[0]): run.table().p50_ms[0] for name, run in runs.items()}
assert all(median >= 2 * delay for delay, median in medians.items()), medians
"""
DISTANCE = MEDIANS + 'cluster = labkit.up("homework")\n'
OWN_QUERY = 'assert run.passed and len(set(run.requests().node)) == 2 and run.table().workload[0] == "script"'
OWN_LAYOUT = "assert len(left.lines) == 1 and len(right.lines) == 3"
MANUAL_CHECKS = [READS, INTERLEAVED, OWN_LAYOUT]
LAB_PROGRAMS_AND_CHECKS = [
    (FAILOVER_PROGRAM, FAILOVER),
    (CHANGE_PROGRAM, CHANGE),
    (UNDO_PROGRAM, UNDO),
    (READS_DURING_WRITES_PROGRAM, READS_DURING_WRITES),
    (DEAD_REPLICA_PROGRAM, DEAD_REPLICA),
    (DISTANCE_PROGRAM, DISTANCE),
    (OWN_QUERY_PROGRAM, OWN_QUERY),
]


SPEED_CHECKS = {
    READS: "assert cpu.pg1.mean() < min(cpu.pg2.mean(), cpu.pg3.mean())",
    CHANGE: 'assert labkit.compare(before, after).loc["p50_ms", "relative"] >= 4  # five times slower',
    DEAD_REPLICA: "assert len(later) > len(earlier) / 10  # users must not queue for the dead replica",
    DISTANCE: "assert 25 < medians[25] - medians[0] < 100, medians",
}
"""Assertions that need a quiet machine; benchmarks/speed adds them."""


def read_programs(heading="The kit"):
    """Return the Python blocks of a section of the page, as they are written."""
    page = (paths.docs_folder() / "python.md").read_text(encoding="utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"(?ms)^```python\n(.*?)^```", section)


def cells(provider="embedded", name="homework", *, with_speed=False):
    """Return the programs and their assertions, in order."""
    found, replacements = [], SHORTER if with_speed else SHORTER | LIGHTER
    for program, check in [*zip(read_programs(), MANUAL_CHECKS, strict=True), *LAB_PROGRAMS_AND_CHECKS]:
        for old, new in () if os.environ.get("LABKIT_AS_WRITTEN") else replacements.items():
            program = re.sub(old, new, program)
        if provider == "docker" and check == READS:
            # A CPU rate needs two readings. Older engines send one per second, and fewer on a busy machine.
            program = re.sub(r"duration_s=[24]\b", "duration_s=7", program)
        checks = check + SPEED_CHECKS.get(check, "") * with_speed
        if provider == "embedded":
            found += [program, checks]
        elif check != DISTANCE:  # that program makes a cluster of its own
            found += [program.replace('"homework",', f'"homework", provider="{provider}",'), checks]
    return [cell.replace('"homework"', f'"{name}"') for cell in found]


def run_as_script(cells, folder):
    """Run the cells as one script, which has no `if __name__ == "__main__"`."""
    (script := folder / "programs.py").write_text("\n".join(cells), encoding="utf-8")
    environment = os.environ | {"MPLBACKEND": "Agg"}
    ended = subprocess.run([sys.executable, script], env=environment, capture_output=True, text=True, timeout=900)
    assert ended.returncode == 0, ended.stderr
