"""EXPLAIN ANALYZE on a primary and a replica, for a single statement or for the statements of a run's scripts."""

from __future__ import annotations

import contextlib
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from labkit._internal.log_values import omit_values_from_reason
from labkit._internal.number_formatting import format_quantity
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.attach.connection_strings import ATTACH_VARIABLE, read_connection_strings
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.errors import BadInput, ClusterError
from labkit.loadgen import explain as explains
from labkit.loadgen.generator import server_limits
from labkit.loadgen.workloads.script import parameter_types, validation
from labkit.loadgen.workloads.script.steps import Statement
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.schema import LoadBlock
from labkit.results.schema.events import CacheAndCpuCompared, ExplainSkipped, ServerLoadStats
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.analysis.summaries.explain_diagnosis import TimingDiagnosis

EXPLAIN_BUDGET_S = 4.0
"""The time budget for explaining all statements of a run."""
EXPLAIN_EXTRA_BUDGET_S = 30.0
"""Time in addition to EXPLAIN_BUDGET_S, for slow statements. It is divided evenly among all statements.

A statement uses its share only until it has run often enough for a confidence interval.
"""
MAX_STATEMENTS = 4
"""The maximum number of statements that are explained per run."""
_CPU_TEST_S, _MAX_CPU_TEST_SESSIONS = 8.0, 32
_MIN_LOG_THROUGHPUT_GAP = 0.1
"""Test the CPU speed of primary and replica only if their throughputs differ by over 10 %: |ln(ratio)| > 0.1."""
_RECENT_BLOCKS = 6
BufferCounts = Mapping[str, tuple[int, int]]
"""Each node's cumulative page counts, by node name: (hits in shared_buffers, reads from the operating system)."""


def explain(
    cluster: Cluster | str, statement: str, *, seconds: float = 5.0, timeout_s: float = 30.0
) -> TimingDiagnosis:
    """Measure whether a read-only statement is slower on a replica, and find the cause if EXPLAIN shows it.

        found = labkit.explain(cluster, "SELECT count(*) FROM orders WHERE region = 3")
        print(found.cause, found.ratio)

    `cluster` may also be connection strings in the format of LABKIT_ATTACH, which may point to a connection pooler. The
    statement runs alternately on the primary and on the first replica, 60 times or for about `seconds`. It runs as the
    application's user, in read-only transactions that are rolled back.

    Raises BadInput if an argument is invalid or a server rejects the statement, and ClusterError if a server fails.
    """
    from labkit.analysis.summaries.explain_diagnosis import diagnose_replica_slowdown

    problems = [] if statement.strip() and "\0" not in statement else ["statement: is empty or contains a NUL byte"]
    durations = {"seconds": seconds, "timeout_s": timeout_s}
    problems += [
        f"{name}: {s!r} is not between 0.001 and 86,400" for name, s in durations.items() if not 1e-3 <= s <= 86400
    ]
    if isinstance(cluster, str):
        strings = read_connection_strings({ATTACH_VARIABLE: cluster}, pools=True)
        attached: list[Node] = [AttachedNode(name, dsn) for name, dsn in strings.items()]
        replicas = [node for node in attached if node.role() == "replica"]
        primaries = [node for node in attached if node not in replicas]
        if len(primaries) != 1 or not replicas:
            counts = f"primaries: {len(primaries)}, replicas: {len(replicas)}"
            problems.append(f"cluster: one primary and a replica are required; the connection strings give {counts}")
    elif not (replicas := cluster.replicas()):
        problems.append(f"cluster {cluster.name} has no replica that responds")
    if problems:
        raise BadInput(problems)
    nodes = primaries[0] if isinstance(cluster, str) else cluster.primary(), replicas[0]
    timeout_s = server_limits.choose_statement_timeout_ms(nodes, timeout_s) / 1000
    bound = explains.BoundStatement(statement)
    return diagnose_replica_slowdown(
        explains.explain_on_primary_and_replica(*nodes, bound, "the statement", seconds, timeout_s)
    )


def read_buffer_counts(nodes: Iterable[Node]) -> BufferCounts:
    """Return each node's cumulative buffer hits and reads. Nodes that do not respond are omitted."""
    counts = {}
    for node in nodes:
        with contextlib.suppress(ClusterError):
            counts[node.name] = explains.read_buffer_counts(node)
    return counts


def find_slowest_replica(run: Run, replicas: Sequence[Node]) -> Node:
    """Return the replica with the highest mean latency in the last blocks, excluding the wait for a connection."""
    names = {node.name for node in replicas}
    blocks = [block for block in run._blocks_of(LoadBlock) if block.has_results and names & set(block.nodes)]
    elapsed_ns, responses = defaultdict[str, float](float), defaultdict[str, int](int)
    for block in blocks[-_RECENT_BLOCKS:] if len(names) > 1 else ():
        for _, rows in run.tables.iter_batches_with_location("ops", ("node", "latency_ns", "wait_ns"), block.block):
            for name in names:
                node_rows = rows[rows["node"] == name]
                elapsed_ns[name] += float((node_rows["latency_ns"] - node_rows["wait_ns"]).sum())
                responses[name] += len(node_rows)
    return max(replicas, key=lambda node: elapsed_ns[node.name] / max(responses[node.name], 1))


def record_primary_replica_comparison(
    run: Run, nodes: Sequence[Node], pages: tuple[BufferCounts, BufferCounts], timeout_s: float, *, crowds: bool
) -> None:
    """Record the shared_buffers hits and page reads of a primary and a replica during the load.

    `pages` holds the buffer counters from before and after the load. If `crowds` is true and the two nodes differed in
    throughput, also compare their CPU speed: time a CPU-only query on each, in as many concurrent sessions as the load
    used.
    """
    sessions, times = _choose_cpu_test_session_count(run, *nodes) if crowds else 0, [tuple[float, ...]()] * len(nodes)
    with contextlib.suppress(BadInput, ClusterError):
        times = explains.time_concurrent_cpu_query(nodes, sessions, _CPU_TEST_S, timeout_s) if sessions else times
    server_stats = []
    for node, cpu_test_ms in zip(nodes, times, strict=True):
        before, after = (snapshot.get(node.name) for snapshot in pages)
        hit, read = (after[0] - before[0], after[1] - before[1]) if before and after else (0, 0)
        is_known = min(hit, read) >= 0  # the difference is negative if the statistics were reset
        server_stats.append(
            ServerLoadStats(node=node.name, hit=hit * is_known, read=read * is_known, crowd_ms=cpu_test_ms)
        )
    run.record_event(CacheAndCpuCompared(primary=server_stats[0], replica=server_stats[1], sessions=sessions))


def _choose_cpu_test_session_count(run: Run, primary: Node, replica: Node) -> int:
    """Return how many concurrent sessions the CPU speed test of `record_primary_replica_comparison` uses.

    Return 0 to skip the test, if the two nodes had similar throughput or too few rounds were measured.
    """
    blocks = [block for block in run._blocks_of(LoadBlock) if block.has_results and block.measured_s > 0]
    on_primary = [block for block in blocks if block.nodes == [primary.name]]
    on_replica = [block for block in blocks if replica.name in block.nodes]
    if min(len(on_primary), len(on_replica)) < MIN_ROUNDS:
        return 0
    primary_log_rate, replica_log_rate = (
        statistics.fmean(math.log(max(b.measured, 1) / b.measured_s) for b in node_blocks)
        for node_blocks in (on_primary, on_replica)
    )
    if abs(primary_log_rate - replica_log_rate) <= _MIN_LOG_THROUGHPUT_GAP:
        return 0
    return min(on_primary[0].connections[primary.name], on_replica[0].connections[replica.name], _MAX_CPU_TEST_SESSIONS)


def record_explain_results(
    run: Run, load: ScriptWorkload, primary: Node, replica: Node, timeout_s: float, per_s: float = math.inf
) -> None:
    """Run EXPLAIN ANALYZE on the most frequent read-only statements of `load`, and record the results in the run.

    If a statement cannot be explained, record the reason instead of raising an error. `per_s` is the load's rate limit,
    in scripts per second. EXPLAIN ANALYZE repeats a statement no faster than the load would send it at that rate.
    """
    try:
        timeout_s = server_limits.choose_statement_timeout_ms([primary, replica], timeout_s) / 1000
        statements = list(_select_statements_to_explain(load, primary, timeout_s))
    except (BadInput, ClusterError) as error:
        run.record_event(ExplainSkipped(why=omit_values_from_reason(error.reason, error)))
        return
    if not statements:
        run.record_event(
            ExplainSkipped(why="no script is read-only, or its statements follow one that changes a setting")
        )
    selected = statements[:MAX_STATEMENTS]
    for name, statement, share in selected:
        seconds, overtime_s = EXPLAIN_BUDGET_S / len(selected), EXPLAIN_EXTRA_BUDGET_S / len(selected)
        try:
            explained = explains.explain_on_primary_and_replica(
                primary, replica, statement, name, seconds, timeout_s, share * per_s, overtime_s
            )
            run.record_event(explained)
        except (BadInput, ClusterError) as error:
            is_conflict = isinstance(error, explains.ReplayConflict)
            why = omit_values_from_reason(error.reason, error)
            run.record_event(ExplainSkipped(statement=name, why=why, is_conflict=is_conflict))
    if skipped := len(statements[MAX_STATEMENTS:]):
        remaining = format_quantity(skipped, "more statement")
        run.record_event(ExplainSkipped(statement=remaining, why=f"only the first {MAX_STATEMENTS} are tried"))


def _select_statements_to_explain(
    load: ScriptWorkload, primary: Node, timeout_s: float
) -> Iterator[tuple[str, explains.BoundStatement, float]]:
    """Yield (name, statement with bound values, share of the load) for each statement, most frequent first.

    If a script changes a setting, its later statements are skipped: EXPLAIN would run them without that setting.
    """
    writing = load.script_write_flags or (False,) * len(load.scripts)
    by_weight = sorted(zip(load.weights, load.scripts, writing, strict=True), key=lambda entry: -entry[0])
    scripts = [script for weight, script, writes in by_weight if weight and not writes]
    shares = {script.name: weight / sum(load.weights) for weight, script, _ in by_weight}
    validated = validation.validate_scripts(scripts, [primary], dict(load.variables), timeout_s)
    for script in validated.scripts:
        for number, step in enumerate(script.steps):
            if isinstance(step, Statement) and step.changes_setting:
                break
            if isinstance(step, Statement) and (values := validated.values.get((script.name, number))) is not None:
                name = script.name if len(script.statements) == 1 else f"{script.name}, line {step.line}"
                types = parameter_types.choose_types_for_values(step.types, values)
                yield name, explains.BoundStatement(step.sql, values, types), shares[script.name]
