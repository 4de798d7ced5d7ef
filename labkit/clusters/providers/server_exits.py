"""The error for a server that exits during `up`, with the reason from its log."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from labkit._internal.log_entries import parse_entries
from labkit._internal.number_formatting import MIB
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.logs.server_log import STARTUP_MESSAGE
from labkit.clusters.node import Node
from labkit.clusters.system import machine
from labkit.clusters.waiting import becomes_true_within, quote_log
from labkit.errors import ClusterError

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster

FREE_SPACE_REMEDY = make_text_remedy("free some disk space")
_WAL_SEGMENT_BYTES = 16 * MIB
_SEARCHED_LOG_LINES = 200
_EXIT_GRACE_S = 1.0
# startup process (PID 10334) exited with exit code 1
_FAILED_PROCESS = re.compile(r"startup process \(PID (\d+)\) (?:exited|was terminated)")
_DISK_FULL = re.compile(r"No space left on device|Dis[ck] quota exceeded")


def wait_streaming_or_exit(cluster: Cluster, deadline_s: float) -> None:
    """Wait until the started replicas stream. Raises WaitTimeout, or ClusterError at once if a server exits."""
    with report_exited_server(cluster):
        cluster.wait_streaming(deadline_s, skip_delayed=True, fail_on_exit=True)


@contextlib.contextmanager
def report_exited_server(cluster: Cluster) -> Iterator[None]:
    """Replace a ClusterError, such as a refused connection, if one of the cluster's started servers has exited."""

    def find_exited_node() -> Node | None:
        return next((node for node in cluster._member_nodes if not node.control.running()), None)

    try:
        yield
    except ClusterError as error:
        becomes_true_within(find_exited_node, _EXIT_GRACE_S)  # a crashing server drops its connections before it exits
        if (node := find_exited_node()) is None:
            raise
        exited = ClusterError("the server exited during startup", node=node.name, log_tail=quote_log(node.control))
        explain_exit(exited, node)
        raise exited from error


def explain_exit(error: ClusterError, node: Node) -> None:
    """Add the logged reason to the error of a node that is not running, and the remedy if its disk is full."""
    if node.control.running():
        return
    log = node.control.log_tail(_SEARCHED_LOG_LINES)
    # An error that does not quote the log came before the start, so the log's reason would be that of an earlier exit.
    quotes_log = error.log_tail and error.log_tail.splitlines()[-1] in log
    reason = find_exit_reason(log) if quotes_log else ""
    if reason:
        error.reason += f" (last fatal error in its log: {reason})"
    if _DISK_FULL.search(reason):
        error.remedies = (FREE_SPACE_REMEDY,)
    elif shortage := _describe_disk_shortage(node):  # on a full disk, the server may be unable to log its reason
        error.reason += f"; {shortage}"
        error.remedies = (FREE_SPACE_REMEDY,)


def find_exit_reason(log: str) -> str:
    """Return the PANIC or FATAL message that ended the server's last start; "" if the log does not show it.

    The FATAL message of any child but the startup process ends only that process.
    """
    log = log.rpartition(STARTUP_MESSAGE)[2]
    # A postmaster that fails early, for example on postmaster.pid, logs its FATAL without a startup message.
    early_failures = log.partition("LOG:  database system is shut down\n")[2]
    failed_pids = _FAILED_PROCESS.findall(log)
    reason = ""
    for entry in parse_entries((early_failures or log).splitlines()):
        has_failed = bool(early_failures) or any(f"[{pid}]" in entry.prefix for pid in failed_pids)
        if entry.level == "PANIC" or (entry.level == "FATAL" and has_failed):
            reason = entry.message.partition("\n")[0]
    return reason


def _describe_disk_shortage(node: Node) -> str:
    """Return the free space of an embedded server's disk if a WAL segment does not fit there; otherwise ""."""
    folder = Path(str(node.control.describe_location().get("data_directory")))
    free = machine.read_free_disk_bytes(folder) if folder.is_absolute() else None
    if free is not None and free < _WAL_SEGMENT_BYTES:
        return f"its disk has {free / MIB:.0f} MB free"
    return ""
