"""Failure detection as in an HA manager: poll the primary, and confirm a failure with a second, new connection."""

import contextlib
import json
import time
from collections.abc import Sequence
from typing import Any, Self

import psycopg

from labkit._internal.lsn import parse_lsn
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.logs.server_log import LOGGING_SETTINGS
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover.liveness import is_responding
from labkit.failover.log_completeness import ReportedLogging

_STATUS_QUERY = f"""
SELECT json_build_array(pg_current_wal_flush_lsn(), extract(epoch FROM pg_conf_load_time()),
                        current_setting('synchronous_standby_names'), current_setting('synchronous_commit'),
                        {", ".join(f"current_setting('{name}')" for name in LOGGING_SETTINGS)})
""".encode()
_SLOW_LOGIN_S = 2.0
"""The connection timeout for a server that is known to be alive: on a busy machine, a login can be slow."""
_STREAMING_QUERY = b"SELECT string_agg(application_name, ' ') FROM pg_stat_replication WHERE state = 'streaming'"


class FailureDetector:
    """A context manager that polls a primary's LSN over one open connection, to detect its failure.

    It polls every `interval_s`, and a query times out after `patience_s`. `primary_lsn`, `replication` (the
    synchronous replication setting) and `logging` come from the last response. `timeline` is the primary's timeline.

    The primary counts as failed only if the query fails and a new connection also gets no response within `patience_s`.
    A server that rejects the login because it is starting or has too many clients counts as alive.

    The detector also keeps a connection to each replica in `others`, so that a failover need not connect first.
    `take_replica_connections` returns these connections.
    """

    def __init__(
        self, node: Node, others: Sequence[Node] = (), interval_s: float = 0.02, patience_s: float = 1.0
    ) -> None:
        self.node, self.interval_s, self.patience_s = node, interval_s, patience_s
        self._connection = node._own_connection()
        self._others = {other.name: other._own_connection() for other in others}
        self.replication = sync_replication.read_sync_setting(self._connection)
        self.timeline = sql.read_newest_timeline(self._connection)
        self._last_settings = ("", "")
        self.logging: ReportedLogging | None = None
        self.primary_lsn: int | None = None
        self.probe()

    def probe(self) -> str:
        """Query the primary once. Return "" if it responded, otherwise the error message."""
        try:
            status = sql.query_with_timeout(self._connection, _STATUS_QUERY, self.patience_s)
        except (psycopg.Error, ClusterError) as error:
            return str(error).strip().splitlines()[0]
        lsn, loaded_at, names, level, *logging = json.loads(status)
        self.primary_lsn = parse_lsn(lsn)
        self.logging = ReportedLogging(dict(zip(LOGGING_SETTINGS, logging, strict=True)), loaded_at)
        if (names, level) != self._last_settings:
            self.replication = SyncReplicationSetting.from_standby_names(names, level)
            self._last_settings = names, level
        return ""

    def query_streaming_replicas(self) -> set[str] | None:
        """Return the application_name of every streaming replica, or None if the primary does not respond."""
        try:
            return set(sql.query_with_timeout(self._connection, _STREAMING_QUERY, self.patience_s).split())
        except psycopg.Error, ClusterError:
            return None

    def detect_failure(self) -> str:
        """Probe the primary, retrying with a new connection. Return why it counts as failed, or "" if it is alive."""
        problem = self.probe()
        refusal = self._try_reconnect(self.patience_s) if problem else ""
        return f"{problem}; {refusal}" if refusal else ""

    def wait_for_failure(self, deadline_s: float = 30.0) -> str:
        """Wait until the primary neither responds nor accepts connections, and return the reason.

        Raises WaitTimeout if it keeps responding.
        """
        deadline = time.monotonic() + deadline_s
        while time.monotonic() < deadline:
            if problem := self.detect_failure():
                return problem
            time.sleep(self.interval_s)
        raise WaitTimeout(
            f"timed out after {deadline_s:g} s waiting for the node to fail: it still responds", node=self.node.name
        )

    def _try_reconnect(self, patience_s: float) -> str:
        """Try to replace the connection with a new one. Return why the server did not respond, or "" if it did."""
        try:
            connection = self.node._own_connection(connect_timeout=patience_s)
        except ClusterError as error:
            timed_out = isinstance(error.__cause__, psycopg.errors.ConnectionTimeout)
            if timed_out and patience_s < _SLOW_LOGIN_S and is_responding(self.node):
                return self._try_reconnect(_SLOW_LOGIN_S)
            return error.reason if timed_out or not is_responding(self.node) else ""
        with contextlib.suppress(psycopg.Error):
            self._connection.close()
        self._connection = connection
        return ""

    def keep_replica_connections(self, others: Sequence[Node]) -> None:
        """Connect to each responding replica in `others`, and close the connections to all other replicas."""
        wanted = {other.name: other for other in others}
        for name in self._others.keys() - wanted.keys():
            self._others.pop(name).close()
        for name in wanted.keys() - self._others.keys():
            with contextlib.suppress(ClusterError):
                self._others[name] = wanted[name]._own_connection(connect_timeout=2)

    def take_replica_connections(self) -> dict[str, sql.Connection]:
        """Hand over the connections to the replicas, by node name. The caller must close them."""
        sessions, self._others = self._others, {}
        return sessions

    def take_last_state(self) -> dict[str, Any]:
        """Return the primary's last known state and the replica connections, as keyword arguments of FailoverSteps."""
        known = {name: getattr(self, name) for name in ("primary_lsn", "replication", "timeline", "logging")}
        return known | {"sessions": self.take_replica_connections()}

    def close(self) -> None:
        """Close all connections, except those that `take_replica_connections` has returned."""
        for other in self._others.values():
            other.close()
        with contextlib.suppress(psycopg.Error):
            self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
