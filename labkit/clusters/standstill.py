"""Why a replica's replay has stopped, and how to resume it."""

from __future__ import annotations

import re
from collections.abc import Mapping

from labkit._internal.remedies import Remedy
from labkit.clusters import sql, wal
from labkit.clusters.powers import NodeControl, Repairable
from labkit.errors import ClusterError

# What a replica needs as much of as its primary has, by its name in the control file (CheckRequiredParameterValues).
_REQUIRED = {
    "max_connections": "max_connections",
    "max_worker_processes": "max_worker_processes",
    "max_wal_senders": "max_wal_senders",
    "max_prepared_xacts": "max_prepared_transactions",
    "max_locks_per_xact": "max_locks_per_transaction",
}


def too_low(control: NodeControl, connection: sql.Connection) -> dict[str, int]:
    """Settings of a replica that are lower than its primary's -> what they must be; empty if its files do not say."""
    if not isinstance(control, Repairable):
        return {}
    try:
        text = control.program("pg_controldata", f"--pgdata={control.data}")
    except ClusterError:
        return {}
    found = dict(re.findall(r"^(\w+) setting:\s+(\d+)$", text, re.MULTILINE))
    return _below({name: int(found[known]) for known, name in _REQUIRED.items() if known in found}, connection)


def ahead(
    control: NodeControl, connection: sql.Connection, has: int = 0, primary: NodeControl | None = None
) -> dict[str, int]:
    """Settings too low for WAL that it has yet to replay, as a promotion would. `has`: it has at least that much.

    Its own WAL is the best source: a change may never have reached it, or have been taken back since. Where that cannot
    be read, the control file of its `primary` is asked.
    """
    position = sql.wal_position(connection)
    start, end = position.replayed or 0, max(has, position.received or 0)
    if position.role == "primary" or start >= end or not isinstance(control, Repairable):
        return {}
    ((size,),) = connection.execute("SELECT setting::int FROM pg_settings WHERE name = 'wal_segment_size'")
    try:
        text = wal.dump(control, size, sql.timeline(connection), (start, end), "--rmgr=XLOG")
    except ClusterError:
        return too_low(primary, connection) if primary else {}
    found = {name: re.findall(rf"PARAMETER_CHANGE.* {known}=(\d+)", text) for known, name in _REQUIRED.items()}
    return _below({name: max(map(int, values)) for name, values in found.items() if values}, connection)


def lower_than(primary: sql.Connection, replica: sql.Connection) -> dict[str, int]:
    """Settings that will be too low once its replay reaches them, found by asking the primary."""
    its = sql.known_settings(primary, _REQUIRED.values())
    return _below({name: int(value) for name, value in its.items()}, replica)


def _below(needed: Mapping[str, int], connection: sql.Connection) -> dict[str, int]:
    own = sql.known_settings(connection, needed)
    return {name: value for name, value in needed.items() if int(own[name]) < value}


def why(lacks: Mapping[str, int], *, yet: bool = True) -> str:
    """Why its replay has stopped, or will if not `yet`, as the end of a sentence; `lacks` is from `too_low`."""
    needed = " and ".join(f"{name} = {value}" for name, value in lacks.items())
    stands = "its WAL replay is paused" if yet else "its WAL replay would pause"
    return stands + (f" until it has {needed}, as its primary had" if needed else "")


def ends_with(lacks: Mapping[str, int], effect: str, node: str = "") -> Remedy:
    """How to resume its replay. Where a setting is too low, pg_wal_replay_resume() would end the server."""
    if not lacks:
        return sql.resume_replay(effect, node)
    changes = "; ".join(f"ALTER SYSTEM SET {name} = {value}" for name, value in lacks.items())
    where = {"node": node} if node else {}
    return Remedy("sql", f"and a restart of it {effect}", statement=changes, **where)
