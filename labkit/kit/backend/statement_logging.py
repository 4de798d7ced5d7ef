"""Turns log_statement on for the moment of one request, and reads the request's statements from every node's log."""

import secrets
from collections import Counter
from collections.abc import Iterator

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit._internal.statement_log.calls import LoggedCall, assemble_logged_calls
from labkit._internal.statement_log.entries import parse_entries
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.logs import node_log, server_log
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.compose.saved_settings import read_auto_conf
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.kit.backend.discovery.rejected_requests import send_checked
from labkit.kit.backend.sessions import list_running_nodes
from labkit.kit.http_api import ApiRequest

_SETTING, _ALL = "log_statement", "all"
_RELOAD_DEADLINE_S = _LOG_DEADLINE_S = 10.0
_TAIL_LINES = 10_000


def read_logged_calls(stack: Cluster, request: ApiRequest) -> list[LoggedCall]:
    """Send a request once, and return the statements that all nodes logged meanwhile.

    Raises ClusterError if a node's statements cannot be logged or read, and BadInput if the request fails.
    """
    nodes, mark = list_running_nodes(stack), f"labkit {secrets.token_hex(8)}"
    for node in nodes:
        _check_log_is_readable(node)
    with _log_all_statements(stack, nodes):
        _write_mark(nodes, f"{mark} begin")
        send_checked(request)
        _write_mark(nodes, f"{mark} end")
    return [call for node in nodes for call in _read_calls_between_marks(node, mark)]


def _check_log_is_readable(node: Node) -> None:
    with node._own_session() as connection:
        obstacles = server_log.query_logging_corrections(connection).keys() & server_log.LOGGING_SETTINGS
        settings = sql.read_settings_fast(connection, sorted(obstacles)) if obstacles else {}
    if settings:
        listed = ", ".join(f"{name} = '{value}'" for name, value in settings.items())
        raise ClusterError(f"labkit cannot read a log with {listed}", node=node.name)


@interrupts.restoring_block
def _log_all_statements(stack: Cluster, nodes: list[Node]) -> Iterator[None]:
    """Set log_statement = 'all' during the with-block. A record lets another process restore it, if this one dies."""
    restore_statement_logging(stack)
    changed = [node for node in nodes if _show_setting(node) != _ALL]
    records = _open_records(stack)
    previous = {node.name: read_auto_conf(node, [_SETTING])[_SETTING] for node in changed}
    records.write_log_statement(previous | records.read_log_statement())
    try:
        for node in changed:
            node.configure({_SETTING: _ALL})
        for node in changed:
            _wait_for_reload(node)
        yield
    finally:
        with interrupts.defer_interrupts():
            restore_statement_logging(stack)


def restore_statement_logging(stack: Cluster) -> None:
    """Restore each node's own log_statement. A node that cannot be restored gets a warning, and stays recorded."""
    records = _open_records(stack)
    pending = records.read_log_statement()
    for node in [node for node in stack.nodes if node.name in pending]:
        try:
            if read_auto_conf(node, [_SETTING])[_SETTING] == _ALL:  # Any other value is the owner's.
                node.configure({_SETTING: pending[node.name]})
        except ClusterError as error:
            print_notice(f"Warning: {node.name} may still have labkit's {_SETTING} = '{_ALL}': {error.reason}.")
        else:
            del pending[node.name]
    records.write_log_statement(pending)


def _open_records(stack: Cluster) -> StackRecords:
    return stack._records if isinstance(stack, ComposeCluster) else StackRecords(stack.name, system_identifier=0)


def _show_setting(node: Node) -> str:
    with node._own_session() as connection:
        return sql.read_settings_fast(connection, [_SETTING])[_SETTING]


def _wait_for_reload(node: Node) -> None:
    """Wait until a new session has the setting. The postmaster has then signalled all older sessions."""
    wait_until(lambda: _show_setting(node) == _ALL, _RELOAD_DEADLINE_S, f"{_SETTING} = '{_ALL}'", node=node)


def _write_mark(nodes: list[Node], mark: str) -> None:
    for node in nodes:
        with node._own_session() as connection:
            connection.execute(f"SELECT '{mark}'")


def _read_calls_between_marks(node: Node, mark: str) -> list[LoggedCall]:
    """Wait until both marks have reached the log. They also prove that the log has this node's statements."""

    def find_marked_lines() -> list[str]:
        _, _, after_begin = node_log.read_raw_tail(node, _TAIL_LINES).partition(f"{mark} begin")
        between, end, _ = after_begin.partition(f"{mark} end")
        return [f"{line}\n" for line in between.split("\n")] if end else []

    lines = wait_until(find_marked_lines, _LOG_DEADLINE_S, "the logged statements", node=node, interval_s=0.1)
    calls = assemble_logged_calls(parse_entries(iter(lines), Counter()), Counter())
    return [call for call in calls if call.is_complete]
