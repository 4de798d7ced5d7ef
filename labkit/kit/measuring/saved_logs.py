"""Saves the logs of servers and HA managers in a run, without secrets or the values of rows."""

import re
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from labkit._internal.log_values import omit_values_from_log
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters.cluster import Cluster
from labkit.clusters.logs import node_log
from labkit.kit import managed_clusters
from labkit.metrics.log_recorder import has_terse_logs
from labkit.results.store import Run

_MAX_BYTES_PER_LINE = 400


class LogPosition(NamedTuple):
    """The end of a cluster's logs at one moment: a time for containers, and a size for each file."""

    unix_s: float | None
    file_sizes: Mapping[Path, int]


def read_log_position(cluster: Cluster) -> LogPosition:
    """Return the current end of the cluster's logs, for `save_logs`."""
    sizes = {file: file.stat().st_size for file in _find_log_files(cluster).values()}
    return LogPosition(time.time(), sizes)


def save_logs(
    run: Run,
    cluster: Cluster,
    of: str = "",
    lines: int = 10_000,
    mask: Callable[[str], str] = str,
    since: LogPosition | None = None,
) -> None:
    """Save the logs of the servers, HA agents and DCS in the run, without the values of rows and statements.

    `of` is a prefix for their file names. `mask` removes further secrets. Pass `since` if the cluster is older than
    the run: earlier lines may hold the secrets of another load, which this run cannot recognize.
    """
    since, log_files = since or LogPosition(None, {}), _find_log_files(cluster)
    nodes = {node.name: node for node in cluster.nodes}
    for name in nodes | log_files:
        if file := log_files.get(name):
            text = _read_appended_lines(file, since.file_sizes.get(file, 0), lines)
        else:
            text = node_log.read_raw_tail(nodes[name], lines, since.unix_s)
            if exit_cause := nodes[name].control.log_tail(0):  # such as the OOM killer
                text = f"{text}\n{exit_cause}"
        # Skip the rest of an entry whose start is missing: it may hold a password that is not recognizable.
        text = re.sub(r"\A(?:\t.*\n?)+", "", text)
        text = redact_passwords(omit_values_from_log(text, is_terse=has_terse_logs(run)))
        run._save_log(f"{of}{name}", mask(node_log.mask_node_secrets(nodes.get(name), [text])[0]))


def _find_log_files(cluster: Cluster) -> dict[str, Path]:
    log_files = {node.name: node_log.find_log_file(node) for node in cluster.nodes}
    log_files |= managed_clusters.list_manager_log_files(cluster)
    return {name: file for name, file in log_files.items() if file and file.exists()}


def _read_appended_lines(file: Path, offset: int, lines: int) -> str:
    """Return the last whole lines after `offset`, or from the start if the file has been truncated since."""
    size = file.stat().st_size
    with file.open("rb") as opened:
        if start := max(offset if offset <= size else 0, size - _MAX_BYTES_PER_LINE * lines):
            opened.seek(start - 1)
            opened.readline()
        text = opened.read().decode(errors="replace").removesuffix("\n")
    return "\n".join(text.split("\n")[-lines:])  # `splitlines` would also split inside a message, as at a lone \r.
