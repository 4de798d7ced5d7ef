"""Which nodes serve a backend's read requests, and at what cost, judged from PostgreSQL's cumulative statistics.

A busy session reports its scans once a second, and an idle one up to 10 s late. Late scans of other requests can
therefore fall into two consecutive windows, so a result needs three windows that agree. Such windows only
estimate the scanned rows: behind Pgpool-II, where each client has a session on every node, one can miss a third.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import pandas as pd

from labkit._internal.notices import print_notice
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.kit.http_api import ApiRequest

_Sessions = dict[str, list[Callable[[], tuple[Any, ...]]]]
"""For the primary, the replicas and each separate server, the functions that read `_COUNTERS` in an open session."""
NODE_GROUPS, NO_NODE = ("primary", "replicas"), "no node"
SERVED_BY = "served_by"
SCANNED_ROWS, SESSIONS, LATENCY_S, COUNTED_ROWS = COSTS = ["scanned_rows", "sessions", "latency_s", "counted_rows"]
MIN_SCANNED_ROWS = 10_000  # about a millisecond of CPU, or ten times a look-up by key
# Scanned rows include those of index scans, because `ORDER BY id LIMIT n` can walk the primary key to its end.
_COUNTERS = """
SELECT coalesce(sum(seq_scan + coalesce(idx_scan, 0)), 0)::float8,
       coalesce(sum(seq_tup_read + coalesce(idx_tup_fetch, 0)), 0)::float8,
       (SELECT sessions::float8 FROM pg_stat_database WHERE datname = current_database())
FROM pg_stat_user_tables WHERE relname = ANY(%s)"""
_TABLES = "SELECT array(SELECT relname::text FROM pg_stat_user_tables)"
_WINDOW_S, _PAUSE_S = 1.1, 0.02
_COUNT_S = 3.0
_MAX_BACKGROUND_SHARE = 0.05
IDLE_REPORT_S = 10.5  # PGSTAT_IDLE_INTERVAL, and a margin. No view shows whether a session has unreported counts.
_AGREEING_WINDOWS, _MAX_WINDOWS = 3, 11
_MAX_ROW_SPREAD = 4  # A window misses the rows that its sessions have not reported yet.
_MIN_SCANS = 0.4  # per request; below 1, because a window's last scans are reported in the next one
_MIN_SEPARATE_SCANS = 0.1  # per request; a separate server may be one of several that share the reads


def add_row_counts(stack: Cluster, requests: Sequence[ApiRequest], estimates: pd.DataFrame) -> pd.DataFrame:
    """Return the table of `measure_requests`, with each large estimate of `scanned_rows` replaced by a count.

    `counted_rows` has that count too, unless other clients' scans make it uncertain, and is otherwise 0.
    """
    table = estimates.assign(**{COUNTED_ROWS: 0.0})
    for request in requests:
        if table[SCANNED_ROWS][request.name] >= MIN_SCANNED_ROWS:
            print_notice(f"Counting the rows that {request.name} scans, which takes about 35 s.")
            rows, background_rows = _count_scanned_rows(stack, request)
            table.loc[request.name, SCANNED_ROWS] = rows
            if background_rows <= _MAX_BACKGROUND_SHARE * rows:
                table.loc[request.name, COUNTED_ROWS] = rows
    return table


@contextlib.contextmanager
def _open_sessions(stack: Cluster) -> Iterator[_Sessions]:
    """Keep a session open on each server, because a gap between the windows would skew their counts.

    Only the primary's tables count, so that a request may also use an unrelated database, or a Citus worker's shards.
    """
    nodes = {"primary": [stack.primary()], "replicas": stack.replicas()}
    with contextlib.ExitStack() as sessions:
        groups = {name: [sessions.enter_context(node.session()) for node in nodes[name]] for name in nodes}
        for name, connection in stack._connect_to_separate_servers() if isinstance(stack, ComposeCluster) else ():
            groups[f"separate server {name}"] = [sessions.enter_context(connection)]
        tables = sql.fetch_row(groups["primary"][0], _TABLES)
        yield {name: [partial(sql.fetch_row, each, _COUNTERS, tables) for each in groups[name]] for name in groups}


def _count_scanned_rows(stack: Cluster, request: ApiRequest) -> tuple[int, float]:
    """Return the scanned rows per request: the request's own, and that of other clients.

    The other clients are measured for nearly as long as the requests, because their scans may be periodic.
    """
    first, start = _read_rows_after_pause(stack)
    sent = _repeat_request(request, _COUNT_S)
    last, end = _read_rows_after_pause(stack)
    idle, idle_end = _read_rows_after_pause(stack)
    background = (idle - last) * (end - start) / (idle_end - end)
    return max(0, round((last - first - background) / sent)), background / sent


def _read_rows_after_pause(stack: Cluster) -> tuple[float, float]:
    """Wait until all idle sessions have reported. Return the sum of scanned rows, and the monotonic time."""
    time.sleep(IDLE_REPORT_S)
    with _open_sessions(stack) as groups:
        return _read_counters(groups)[SCANNED_ROWS], time.monotonic()


def measure_requests(stack: Cluster, requests: Sequence[ApiRequest]) -> pd.DataFrame:
    """Send each request alone. Return the table of `labkit.check_reads`, with estimates in place of counted rows."""
    with _open_sessions(stack) as groups:
        background = _measure_window(groups)[0]
        for _ in range(_AGREEING_WINDOWS - 1):
            if background[list(groups)].any():  # late scans of an earlier load are missing from at least one window
                background = background.clip(upper=_measure_window(groups)[0])
        table = pd.DataFrame({request.name: _measure_request(groups, request, background) for request in requests}).T
    served_by = {name: _name_server(scans) for name, scans in table.iterrows()}
    if {"get-user", "search-users"} <= served_by.keys():
        # A token look-up often shares get-user's code and moves with it, although the search stays on the primary.
        extra = table.T["search-users"] - table.T["get-user"]
        if min(extra["primary"], -extra["replicas"]) >= _MIN_SCANS:
            served_by["search-users"] = "primary"
    table = table[[*NODE_GROUPS, SCANNED_ROWS, SESSIONS, LATENCY_S]]
    return table.round(1).assign(latency_s=table[LATENCY_S].round(3), served_by=list(served_by.values()))


def _name_server(scans: pd.Series[float]) -> str:
    """Prefer the replicas, because a backend that reads from them may still look up each token on the primary."""
    separate = scans.drop([*NODE_GROUPS, *COSTS], errors="ignore")
    if separate.max() >= _MIN_SEPARATE_SCANS:
        return str(separate.idxmax())
    return next((group for group in ("replicas", "primary") if scans[group] >= _MIN_SCANS), NO_NODE)


def is_separate_server(served_by: str) -> bool:
    """Return whether a value of `served_by` is a PostgreSQL server outside the cluster."""
    return served_by not in (*NODE_GROUPS, NO_NODE)


def _measure_request(groups: _Sessions, request: ApiRequest, background: pd.Series[float]) -> pd.Series[float]:
    """Return each counter's median increase per request, without its `background` increase per second."""
    _repeat_request(request, _WINDOW_S)  # so that its sessions first report the previous request's last scans
    windows = []
    for _ in range(_MAX_WINDOWS):
        counts_per_s, requests_per_s = _measure_window(groups, request)
        windows.append((counts_per_s - background).clip(lower=0) / requests_per_s)
        windows[-1][LATENCY_S] = 1 / requests_per_s - _PAUSE_S
        last = windows[-_AGREEING_WINDOWS:]
        if len(last) == _AGREEING_WINDOWS and len(set(map(_name_server, last))) == 1:
            return _combine_windows(last)
    return _combine_windows(windows)


def _combine_windows(windows: Sequence[pd.Series[float]]) -> pd.Series[float]:
    """Return the medians. Scanned rows that are missing from a window are late reports of another request."""
    table = pd.DataFrame(windows)
    medians = table.median()
    medians[SCANNED_ROWS] = min(medians[SCANNED_ROWS], _MAX_ROW_SPREAD * table[SCANNED_ROWS].min())
    return medians


def _measure_window(groups: _Sessions, request: ApiRequest | None = None) -> tuple[pd.Series[float], float]:
    """Repeat a request, or send nothing, for one window. Return the counters' increase per second, and requests/s."""
    first, start = _read_counters(groups), time.monotonic()
    sent = _repeat_request(request, _WINDOW_S)
    elapsed_s = time.monotonic() - start
    return (_read_counters(groups) - first) / elapsed_s, sent / elapsed_s


def _repeat_request(request: ApiRequest | None, duration_s: float) -> int:
    """Send a request repeatedly, or only wait. Return the number of requests."""
    deadline, sent = time.monotonic() + duration_s, 0
    while time.monotonic() < deadline:
        if request:
            request.send()
            sent += 1
        time.sleep(_PAUSE_S)
    return sent


def _read_counters(groups: _Sessions) -> pd.Series[float]:
    """Return each group's table scans, and the scanned rows and the sessions of all nodes."""
    counters = pd.Series(0.0, [*groups, SCANNED_ROWS, SESSIONS])
    for group, readers in groups.items():
        for read in readers:
            counters[[group, SCANNED_ROWS, SESSIONS]] += list(read())
    return counters
