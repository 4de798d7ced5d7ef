"""The observed facts that precede an inferred limit: exits, killed processes, server errors and exhausted ports."""

import bisect
import math
import re
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from labkit._internal.log_translations import KILLED_BY_SIGNAL_9, NO_CONNECTION_SLOT
from labkit._internal.names import DISCONNECTED_PREFIX, shorten_arm_name
from labkit._internal.number_formatting import MIB, format_quantity, join_with_and
from labkit.analysis.frames import request_stats, run_time_axis
from labkit.analysis.frames.error_matching import read_failed_requests
from labkit.analysis.frames.operation_effects import RECONNECT_NS, OperationEffect, list_operation_effects
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.analysis.frames.utilisation_and_validity import find_error_rate_problems
from labkit.errors import RunUnreadable
from labkit.results import json_files, layout
from labkit.results.checkers.offered_load import has_too_many_errors
from labkit.results.schema import CANNOT_CONNECT, CLIENT_TIMEOUT_SQLSTATES, SQLSTATE_DROPPED, LoadBlock, RouteBlock
from labkit.results.schema.answer import (
    CONTAINER_EXIT_TAG,
    NO_PORTS_TAG,
    RESETS_TAG,
    SERVER_ERROR_TAG,
    WAITING_COMMITS_TAG,
)
from labkit.results.schema.base import CONNECTION_LOST
from labkit.results.schema.events import UserOperation
from labkit.results.schema.run_record import ContainerExit
from labkit.results.store import Run

_MAX_MESSAGE_CHARS = 120
_NEARLY_ALL = 0.9
# The values in: `for type uuid: "abc"`, `value "1e99" is out of range`, `no user 'Ann'`, `user 17`, and a UUID.
_VALUE = re.compile(r"""(?<=: )".*|(?<=value )"[^"]*"|(?<!\w)'[^']*'|\b\w{8}(?:-\w{4}){3}-\w{12}\b|\b\d+\b""")
_POSITION = re.compile(r" at character \d+$")
_NO_CONNECTION_SLOT = re.compile("|".join(map(re.escape, NO_CONNECTION_SLOT)))
# Logged at the level LOG: `client backend (PID 71) was terminated by signal 9: Killed`.
_KILLED_PROCESS = re.compile(rf"\(PID \d+\) ?(?:{'|'.join(map(re.escape, KILLED_BY_SIGNAL_9))})")
_HARMLESS = re.compile(f"due to user request|connection to client lost|canceling autovacuum task|{DISCONNECTED_PREFIX}")
"""Errors that fail no request. The first two follow when a client has given up, and the last `Node.disconnect`."""
# A node's errors while its upstream is down, such as `could not receive data from WAL stream`.
_BROKEN_REPLICATION = re.compile(r"(to|the) (primary|publisher)\b|WAL stream|walreceiver|replication slot|timeline")


class ObservedFact(NamedTuple):
    """A sentence without its full stop, the tag of its warning, and whether the fact accounts for a failed load."""

    phrase: str
    tag: str
    explains_failures: bool
    is_connection_limit: bool = False


class _LoggedError(NamedTuple):
    t_ns: int
    node: str
    message: str


class _UnexpectedEntries(NamedTuple):
    errors: list[_LoggedError]
    kills: list[_LoggedError]
    incomplete_nodes: set[str]  # the nodes whose log is incomplete


def list_run_facts(run: Run) -> list[ObservedFact]:
    """List the facts of all loads of a run."""
    return list_facts(run, [block for block in _list_load_blocks(run) if not block.replaced])


def list_facts(run: Run, blocks: Sequence[LoadBlock]) -> list[ObservedFact]:
    """List the facts of some blocks. This reads no file if no request failed and no process ended."""
    failed = _select_failed_blocks(run, blocks)
    ports = list(_describe_exhausted_ports(blocks, failed))
    if any(isinstance(block, RouteBlock) and block.trouble for block in run.blocks):
        return ports  # The experiment `routing` injects faults without recording them as operations.
    kills = [*_describe_out_of_memory_kills(run, blocks, failed), *_describe_logged_kills(run, failed)]
    facts = [
        *_describe_waiting_commits(run, failed),
        *_describe_exits(run, blocks, failed),
        *kills,
        *ports,
        *_describe_server_error(run, failed),
    ]
    return facts if any(fact.explains_failures for fact in facts) else [*facts, *_describe_resets(run, failed)]


def _list_load_blocks(run: Run) -> list[LoadBlock]:
    return sorted((block for block in run.blocks if isinstance(block, LoadBlock)), key=lambda block: block.from_ns)


def _select_failed_blocks(run: Run, blocks: Sequence[LoadBlock]) -> list[LoadBlock]:
    """Return the blocks of the loads with over 1 % errors, unless an operation or a deliberate overload caused them."""
    blocks = [block for block in blocks if block.holds and not block.intervention]
    if not any(block.sqlstates for block in blocks):
        return []
    invalid, has_operations = find_error_rate_problems(run), bool(list_operation_effects(run))
    failed = []
    for key, of_load in group_by(blocks, lambda block: (block.workload, block.arm)).items():
        if key in invalid or (has_too_many_errors(of_load) and not has_operations):
            failed += of_load
    return failed


def _count_failures(blocks: Sequence[LoadBlock]) -> Counter[str]:
    return sum((Counter(block.sqlstates) for block in blocks), Counter[str]())


def _count_overload_failures(failures: Counter[str]) -> int:
    return sum(failures[state] for state in (*CLIENT_TIMEOUT_SQLSTATES, SQLSTATE_DROPPED))


def _has_mostly_hard_failures(blocks: Sequence[LoadBlock]) -> bool:
    """Return whether most failures were refusals or errors. Timeouts suggest a saturated resource instead."""
    failures = _count_failures(blocks)
    return 2 * _count_overload_failures(failures) < failures.total()


def _make_time_filter(run: Run, blocks: Sequence[LoadBlock]) -> Callable[[int], bool]:
    """Return a test of whether a time belongs to `blocks`. A block's requests may end until the next block begins."""
    starts_ns, selected = [block.from_ns for block in _list_load_blocks(run)], {block.from_ns for block in blocks}
    return lambda t_ns: (begun := bisect.bisect_right(starts_ns, t_ns)) > 0 and starts_ns[begun - 1] in selected


def _describe_waiting_commits(run: Run, failed: Sequence[LoadBlock]) -> Iterator[ObservedFact]:
    if failed and run.record.waiting_commits:
        nearly_all_failed = _count_failures(failed).total() > _NEARLY_ALL * sum(block.requests for block in failed)
        phrase = f"Before the load, labkit found that {run.record.waiting_commits}"
        yield ObservedFact(phrase, WAITING_COMMITS_TAG, nearly_all_failed)


# --- containers ---------------------------------------------------------------------------------------------------


def _describe_exits(run: Run, blocks: Sequence[LoadBlock], failed: Sequence[LoadBlock]) -> Iterator[ObservedFact]:
    is_in_load = _make_time_filter(run, blocks)
    exits = [each for each in run.record.container_exits if is_in_load(each.at_ns) and not _is_planned(run, each)]
    for (name, cause), alike in group_by(exits, lambda each: (each.name, _describe_cause(each))).items():
        count = f" {len(alike)} times, first" if len(alike) > 1 else ""
        phrase = f"The container {name} {cause}{count} {_describe_time(run, alike[0].at_ns)}"
        if alike[0].restarted:
            phrase += ", and was restarted"
        explains_failures = _can_explain_failures(run, name, failed) and not all(map(_has_finished, alike))
        yield ObservedFact(phrase, CONTAINER_EXIT_TAG, explains_failures)


def _describe_out_of_memory_kills(
    run: Run, blocks: Sequence[LoadBlock], failed: Sequence[LoadBlock]
) -> Iterator[ObservedFact]:
    """Describe each container's first kill. Give no count, because Docker's events do not map to processes."""
    is_in_load = _make_time_filter(run, blocks)
    kills = [kill for kill in run.record.out_of_memory_kills if is_in_load(kill.at_ns)]
    for name, (first, *_) in group_by(kills, lambda kill: kill.name).items():
        phrase = f"The kernel killed a process of {name} for lack of memory {_describe_time(run, first.at_ns)}"
        if (limits := run.record.container_limits.get(name)) and limits.memory_bytes:
            phrase += f"; the container's limit is {limits.memory_bytes / MIB:,.0f} MiB"
        yield ObservedFact(phrase, CONTAINER_EXIT_TAG, _can_explain_failures(run, name, failed))


def _can_explain_failures(run: Run, name: str, failed: Sequence[LoadBlock]) -> bool:
    """Return whether a crash in the named node or container can account for the failed requests."""
    may_serve = request_stats.is_api_load(run) or any(name in block.nodes for block in failed)
    return may_serve and _has_mostly_hard_failures(failed)


def _has_finished(exited: ContainerExit) -> bool:
    """Return whether a container ended by itself and successfully, as one that migrates the schema does."""
    return exited.exit_code == 0 and not (exited.signalled or exited.restarted or exited.out_of_memory)


def _is_planned(run: Run, exited: ContainerExit) -> bool:
    """Return whether an operation ended a container, or a command did after a fault, as to repoint the backend."""
    if exited.out_of_memory:
        return False
    faults = [effect for effect in list_operation_effects(run) if effect.stops_nodes]
    for fault in (fault for fault in faults if fault.from_ns <= exited.at_ns):
        if exited.signalled or (exited.name in fault.nodes and exited.at_ns <= fault.to_ns):
            return True
    nodes = [node.name for node in run.record.nodes]
    return any(
        operation.at_ns <= exited.at_ns <= operation.t_ns + RECONNECT_NS
        for operation in run._events_of(UserOperation)
        if exited.name in (operation.targets or nodes)
    )


def _describe_cause(exited: ContainerExit) -> str:
    if exited.out_of_memory:
        return "ran out of memory and exited"
    return "exited" if exited.exit_code is None else f"exited (code {exited.exit_code})"


def _describe_time(run: Run, at_ns: int) -> str:
    """Name a time as the charts show it."""
    (time,) = iter_rows(run_time_axis.locate_times(run, [at_ns]))
    when = "during the warm-up" if time.second < 0 else f"at {time.second:.1f} s"
    if "arm" not in run_time_axis.list_time_columns(run):
        return when
    return f"{when} of {time.workload} on {shorten_arm_name(time.arm)}"


# --- connections --------------------------------------------------------------------------------------------------


def _describe_exhausted_ports(blocks: Sequence[LoadBlock], failed: Sequence[LoadBlock]) -> Iterator[ObservedFact]:
    if not any(block.port_errors for block in blocks):
        return
    phrase, failures = "The load generator's machine ran out of local ports", _count_failures(blocks)
    responses = sum(block.requests for block in blocks) - failures[CANNOT_CONNECT] - _count_overload_failures(failures)
    if sum(block.closing_responses for block in blocks) > _NEARLY_ALL * responses > 0:
        phrase += ", and the backend closes each connection after one response: enable HTTP keep-alive in the backend"
    yield ObservedFact(phrase, NO_PORTS_TAG, _has_mostly_hard_failures(failed))


def _describe_resets(run: Run, failed: Sequence[LoadBlock]) -> Iterator[ObservedFact]:
    """Name the usual causes of resets if those were the most common error, and no operation can have caused them."""
    resets, others = sum(block.resets for block in failed), _count_failures(failed)
    others[CONNECTION_LOST] -= resets
    if resets > max(others.values()) and request_stats.is_api_load(run) and not list_operation_effects(run):
        phrase = (
            "The most common error was a connection that was reset or closed without a response. Check the "
            "backend's log: a handler may have crashed, or the backend or its proxy may limit its connections, as "
            "nginx does with `worker_connections`"
        )
        yield ObservedFact(phrase, RESETS_TAG, explains_failures=False)


# --- the servers' log ---------------------------------------------------------------------------------------------


def _describe_logged_kills(run: Run, failed: Sequence[LoadBlock]) -> Iterator[ObservedFact]:
    """Describe the first SIGKILL in the log of each node for which Docker gave no reason. The log names no sender."""
    if not failed:
        return
    explained = {kill.name for kill in run.record.out_of_memory_kills}
    explained.update(each.name for each in run.record.container_exits if each.out_of_memory)
    is_in_load = _make_time_filter(run, failed)
    kills = [kill for kill in _read_unexpected_entries(run).kills if is_in_load(kill.t_ns)]
    for node, (first, *_) in group_by(kills, lambda kill: kill.node).items():
        if node not in explained:
            phrase = f"A PostgreSQL process of {node} was killed by signal 9 {_describe_time(run, first.t_ns)}"
            yield ObservedFact(phrase, CONTAINER_EXIT_TAG, _can_explain_failures(run, node, failed))


def _describe_server_error(run: Run, failed: Sequence[LoadBlock]) -> Iterator[ObservedFact]:
    """Describe the most frequent error that fits the failed requests, or else a shortage of connection slots."""
    if not failed:
        return
    logged, _, _ = _read_unexpected_entries(run)
    is_in_load = _make_time_filter(run, failed)
    by_template = group_by([e for e in logged if is_in_load(e.t_ns)], lambda error: _VALUE.sub("…", error.message))
    if not by_template:
        return
    fitting = _list_fitting_templates(run, failed, by_template)
    # A server without a free slot refuses the backend too, whichever client the log shows.
    if candidates := fitting or list(filter(_NO_CONNECTION_SLOT.search, by_template)):
        template = max(candidates, key=lambda template: len(by_template[template]))
        phrase = _describe_errors(run, failed, template, by_template[template])
        explains_failures = bool(fitting) and _has_mostly_hard_failures(failed)
        yield ObservedFact(phrase, SERVER_ERROR_TAG, explains_failures, bool(_NO_CONNECTION_SLOT.search(template)))


class RefusedConnections(NamedTuple):
    """The connections that found no free slot. `total` is infinite if the stored log has only some of them."""

    total: float
    nodes: list[str]


def find_refused_connections(run: Run) -> RefusedConnections:
    """Return the refusals, such as "too many clients", that the servers logged during a run."""
    entries = _read_unexpected_entries(run)
    refusals = [error for error in entries.errors if _NO_CONNECTION_SLOT.search(error.message)]
    nodes = sorted({error.node for error in refusals})
    return RefusedConnections(math.inf if entries.incomplete_nodes.intersection(nodes) else len(refusals), nodes)


def _list_fitting_templates(
    run: Run, failed: Sequence[LoadBlock], by_template: Mapping[str, Sequence[_LoggedError]]
) -> list[str]:
    """List the errors whose times fit the failed requests; none unless they together account for those requests."""
    requests = read_failed_requests(run, failed)
    fitting = [name for name, errors in by_template.items() if requests.coincide_with([e.t_ns for e in errors])]
    together = [error for template in fitting for error in by_template[template]]  # such as several missing tables
    incomplete_nodes = _read_unexpected_entries(run).incomplete_nodes
    is_truncated = any(error.node in incomplete_nodes for error in together)
    is_covered = requests.are_covered_by([error.t_ns for error in together], is_log_truncated=is_truncated)
    return fitting if is_covered else []


def _describe_errors(run: Run, failed: Sequence[LoadBlock], template: str, errors: Sequence[_LoggedError]) -> str:
    message = template if len({error.message for error in errors}) > 1 else errors[0].message
    nodes, count = sorted({error.node for error in errors}), format_quantity(len(errors), "time")
    if _read_unexpected_entries(run).incomplete_nodes.intersection(nodes):
        count = f"at least {count}"
    if any(block.from_ns <= error.t_ns < block.warm_until_ns for block in failed for error in errors):
        count += " (warm-up included)"  # The summary's count of failed requests excludes it.
    phrase = f"PostgreSQL logged the error “{_shorten_message(message)}” {count} on {join_with_and(nodes)}"
    return phrase + describe_max_connections(run, nodes) if _NO_CONNECTION_SLOT.search(message) else phrase


@cache_per_run
def _read_unexpected_entries(run: Run) -> _UnexpectedEntries:
    """Return the first line of each logged error or kill that follows no injected fault."""
    try:
        records = json_files.read_json_lines(run.path / layout.SERVER_LOG)  # Secrets were masked when it was written.
    except RunUnreadable:  # `Run.log` reports this; the measurements do not depend on the log.
        records = []
    faults = [effect for effect in list_operation_effects(run) if effect.stops_nodes]

    def list_entries(*levels: str) -> list[_LoggedError]:
        entries = [
            _LoggedError(record["t_ns"], record["node"], _POSITION.sub("", record["message"].partition("\n")[0]))
            for record in records
            if record.get("level") in levels
        ]
        return [entry for entry in entries if not any(_follows_fault(entry, fault) for fault in faults)]

    return _UnexpectedEntries(
        errors=[entry for entry in list_entries("ERROR", "FATAL", "PANIC") if not _HARMLESS.search(entry.message)],
        kills=[entry for entry in list_entries("LOG") if _KILLED_PROCESS.search(entry.message)],
        incomplete_nodes={record["node"] for record in records if "problem" in record},
    )


def _follows_fault(error: _LoggedError, fault: OperationEffect) -> bool:
    """Return whether a fault accounts for an error: any of the stopped nodes, or one of another node's replication."""
    is_affected = error.node in fault.nodes or bool(_BROKEN_REPLICATION.search(error.message))
    return is_affected and fault.from_ns <= error.t_ns <= fault.to_ns + RECONNECT_NS


def _shorten_message(message: str) -> str:
    """Shorten a message, and replace control characters and backticks, which terminals and pages would interpret."""
    printable = "".join(char if char.isprintable() else " " for char in message.replace("`", "'"))
    return textwrap.shorten(printable, _MAX_MESSAGE_CHARS, placeholder=" …")


def describe_max_connections(run: Run, nodes: Sequence[str]) -> str:
    """Return a clause with the nodes' max_connections; empty if that was not recorded, or changed during the run."""
    settings = {node.name: node.settings.get("max_connections", "") for node in run.record.nodes}
    values = [settings.get(node, "") for node in nodes]
    if not all(values) or any(change.name == "max_connections" for change in run.record.setting_changes):
        return ""
    return f", where max_connections is {join_with_and(values if len(set(values)) > 1 else values[:1])}"
