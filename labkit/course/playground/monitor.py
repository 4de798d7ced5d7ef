"""The cluster monitor: polls the servers, tracks their orders, routes the writers and audits a new primary.

The monitor relies on the observed state and not on the user's clicks, so it also notices when Patroni or another
program kills or promotes a server.

Each server is polled over a persistent connection for its role, WAL position and orders.
"""

import contextlib
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace

import numpy as np
import psycopg

from labkit.analysis.animation import LostOrDivergedRows, ReaderStats, Tone, WriterStats
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication.topology import find_upstream
from labkit.course.playground import shop_workload
from labkit.course.playground.cluster_control import ClusterControl
from labkit.course.playground.cluster_state import AuditResult, ClusterState, ServerState
from labkit.course.playground.order_tracker import OrderTracker
from labkit.course.playground.shop_workload import TABLE, OrderWriters
from labkit.errors import ClusterError
from labkit.failover import readback
from labkit.failover.liveness import enforce_timeout
from labkit.results.checkers import audit
from labkit.results.client_write_log import Keys

KEPT_ORDERS = 20_000
"""The number of rows that remain when old orders are deleted.

Old orders are deleted once the table has twice this many rows, provided that every server has received them.
"""
MAX_ORDERS = 400_000
"""The number of rows in the orders table at which the writers pause.

The table normally stays far smaller. But while a server is down, old orders cannot be deleted, and the table reaches
this size in half an hour.
"""
_POLL_TIMEOUT_S = 0.06
_MAX_LATE_KEYS = 30
# How long a replica may go without streaming before it counts as needing a rejoin. Connecting takes seven round trips,
# which must fit in this time even at the longest network delay.
_CONNECT_GRACE_S = 4.0
_READ_WINDOW_S = 1.5
_MAX_LISTED_ORDERS = 40
_AUDIT_TIMEOUT_S = 10.0

_QUERY_TIMEOUT_S = 3.0
_REPLAY_TIMEOUT_S = 0.05
_RETRY_INTERVAL_S = 0.2
# A poll must time out on a frozen server, so it uses `sql.query_with_timeout`. That function cannot bind parameters, so
# the statements are prepared with the SQL command PREPARE.
_PREPARE_SQL = f"""
PREPARE place (bigint) AS
SELECT concat_ws('|', pg_is_in_recovery(), EXISTS (SELECT FROM {TABLE} WHERE key = $1),
    CASE WHEN pg_is_in_recovery()
    THEN concat(pg_last_wal_receive_lsn() - '0/0', '|', pg_last_wal_replay_lsn() - '0/0', '|',
        (SELECT to_hex(received_tli) FROM pg_stat_wal_receiver WHERE status = 'streaming'))
    ELSE concat(pg_current_wal_flush_lsn() - '0/0', '||', left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)) END,
    current_setting('primary_conninfo'));
PREPARE keys (bigint, bigint[]) AS
SELECT string_agg(key::text, ' ')
FROM (SELECT key FROM {TABLE} WHERE key >= $1 UNION ALL SELECT key FROM {TABLE} WHERE key = ANY ($2)) AS found;
SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off
"""


@dataclass(frozen=True)
class ProbeResult:
    """The result of polling one server.

    Attributes:
        sees_newest: whether the most recently acknowledged order was visible on the server.
        keys: the keys of the orders that were found.
        complete: true if the whole table was read, and false if only some keys were looked up.
    """

    role: sql.Role
    timeline: int
    wal_lsn: int
    replayed_lsn: int | None
    follows: str | None
    streams: bool
    sees_newest: bool
    keys: Keys
    complete: bool


class NodeProbe:
    """A poller for one server. Not thread-safe."""

    def __init__(self, node: Node, nodes: Sequence[Node]) -> None:
        self._node, self._nodes = node, nodes
        self._connection: sql.Connection | None = None
        self._retry_at = 0.0
        self._timeline = self._torn_lsn = 0
        self._upstream: tuple[str, str | None] = ("", None)
        """The last primary_conninfo that was seen, and the name of the server that it points to."""

    def poll(self, newest: int | None, floor: int, first: int, earlier: Sequence[int]) -> ProbeResult | None:
        """Query the server's role, WAL position and the ids of its orders. Return None if the server does not respond.

        Args:
            newest: the key of the last acknowledged order. It is looked up first; if it is missing, the read is stale.
            floor: the lowest key that is still tracked. After a reconnect, all keys >= `floor` are fetched, because the
                server may have lost orders in the meantime.
            first: on an existing connection, only the keys >= `first` and those in `earlier` are fetched.
            earlier: keys below `first` that the server still lacked at the last poll.
        """
        if time.monotonic() < self._retry_at:
            return None
        try:
            complete = self._connection is None
            if self._connection is None:
                self._connection = self._node.connect(connect_timeout=1.9)
                with enforce_timeout(_QUERY_TIMEOUT_S, {self._node.name: self._connection}):
                    self._connection.execute(_PREPARE_SQL)
                    self._timeline = sql.read_newest_timeline(self._connection)
                first, earlier = floor, ()
            return self._run_queries(newest, first, earlier, complete=complete)
        except ClusterError, psycopg.Error:
            self.close()
            self._retry_at = time.monotonic() + _RETRY_INTERVAL_S
            return None

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _run_queries(self, newest: int | None, first: int, earlier: Sequence[int], *, complete: bool) -> ProbeResult:
        status_query = f"EXECUTE place({-1 if newest is None else newest})"
        in_recovery, sees_newest, wal, replayed, timeline, conninfo = self._query(status_query).split("|", 5)
        # Wait until the replica has replayed the WAL that it has received. The order count should show what the replica
        # would have after a promotion, and a promotion replays all received WAL.
        received, deadline = int(wal or 0), time.monotonic() + _REPLAY_TIMEOUT_S
        while replayed and int(replayed) < received != self._torn_lsn:
            if time.monotonic() > deadline:
                # Replay did not catch up, so assume that the received WAL ends in a partial record. That record may
                # never be completed. Remember its LSN, so that later polls do not wait for its replay again.
                self._torn_lsn = received
                break
            time.sleep(0.002)
            replayed = self._query(status_query).split("|", 5)[3]
        keys = self._query(f"EXECUTE keys({first}, '{{{','.join(map(str, earlier))}}}')")
        self._timeline = int(timeline or "0", 16) or self._timeline
        if conninfo != self._upstream[0]:
            source = find_upstream(conninfo, self._nodes)
            self._upstream = conninfo, source.name if source else None
        is_replica = in_recovery == "t"
        return ProbeResult(
            "replica" if is_replica else "primary",
            self._timeline,
            max(received, int(replayed or 0)),
            int(replayed) if replayed else None,
            self._upstream[1] if is_replica else None,
            streams=is_replica and bool(timeline),
            sees_newest=newest is None or sees_newest == "t",
            keys=np.array(keys.split(), np.int64),
            complete=complete,
        )

    def _query(self, statement: str) -> str:
        assert self._connection is not None
        return sql.query_with_timeout(self._connection, statement.encode(), _QUERY_TIMEOUT_S)


@dataclass(frozen=True)
class _AuditedKeys:
    """The keys of orders, grouped by what an audit of the primary found.

    `present` orders are in the table. `lost` orders were acknowledged but are missing. `recovered` orders are in the
    table although their client got no response.
    """

    present: Keys
    lost: Keys
    recovered: Keys


def _audit_orders(primary: Node, acknowledged: Keys, failed: Keys, indeterminate: Keys) -> _AuditedKeys:
    """Read all order keys on the primary, and compare them with the outcomes that the writers recorded.

    Raises ClusterError, WaitTimeout.
    """
    with (
        primary.session(connect_timeout=2) as connection,
        enforce_timeout(_AUDIT_TIMEOUT_S, {primary.name: connection}),
    ):
        present, _ = readback.read_rows(connection, shop_workload.TABLE)
    classes = audit.classify_keys(acknowledged, failed, indeterminate, present)
    return _AuditedKeys(present, classes["lost"], classes["recovered"])


def _build_order_listing(title: str, number: int, keys: Sequence[int], tone: Tone = "bad") -> LostOrDivergedRows:
    """Build a list of orders for the page. `number` is the total, but only the first few `keys` are listed."""
    orders = tuple(shop_workload.describe_order(key) for key in keys[:_MAX_LISTED_ORDERS])
    return LostOrDivergedRows(title, number, orders, tone)


def _delete_old_orders(primary: Node, floor: int) -> None:
    """Delete the orders whose key is below `floor`. Raises ClusterError, WaitTimeout."""
    with (
        primary.session(connect_timeout=2) as connection,
        enforce_timeout(_AUDIT_TIMEOUT_S, {primary.name: connection}),
    ):
        connection.execute("SET synchronous_commit = local")
        connection.execute(f"DELETE FROM {shop_workload.TABLE} WHERE key < %s", (floor,))


@dataclass(frozen=True)
class RunningAction:
    """A server action or a change of a UI setting that is in progress."""

    verb: str
    target: str
    began_s: float


@dataclass
class _PolledServer:
    """The polling state of one server. `server` is its last known state."""

    node: Node
    probe: NodeProbe
    server: ServerState
    pending_poll: Future[ProbeResult | None] | None = None
    pending_pid: int | None = None
    pending_orders: int = 0
    """The orders that had been acknowledged when `pending_poll` began, as an `OrderTracker` bitset."""
    polled_orders: int = -1
    """The orders that had been acknowledged when the last completed poll began, as an `OrderTracker` bitset."""
    polled_pid: int | None = None
    pending_since_s: float = 0.0
    polled_at_s: float = 0.0
    """The start time of the last completed poll."""
    last_streaming_s: float = 0.0
    """The last time at which the server streamed WAL, or was not expected to because of a fault or a user's action."""


class ClusterMonitor:
    """Builds a ClusterState from polls of all servers. Not thread-safe."""

    def __init__(self, control: ClusterControl, writers: OrderWriters) -> None:
        self._control, self._writers, nodes = control, writers, control.cluster.nodes
        self._servers = {
            node.name: _PolledServer(node, NodeProbe(node, nodes), ServerState(node.name)) for node in nodes
        }
        self._tracker = OrderTracker(self._servers)
        self._pool = ThreadPoolExecutor(len(nodes) + 2, "labkit-look")
        self._primaries = list(writers.targets)
        self._latest_primary = self._primaries[0]
        self._reads: deque[tuple[float, str, bool]] = deque()
        self._audit_result: AuditResult | None = None
        self._audit_began_s = self._last_served_s = self._last_action_s = 0.0
        self._last_served_switches: Mapping[str, str] = {}
        self._sole_primary: tuple[str, int | None] | None = None
        """The name and the PID of the primary, as of the last poll that found exactly one."""
        self._was_split = self._audit_due = self._primary_died = False
        self._audit: Future[_AuditedKeys] | None = None
        self._lost: list[int] = []
        self._recovered: list[int] = []

    def poll(
        self,
        time_s: float,
        switches: Mapping[str, str],
        action: RunningAction | None,
        *,
        reroute: bool,
        excluded: Collection[str],
    ) -> ClusterState:
        """Poll the servers, waiting at most 60 ms, and return the cluster's state. Raises LoadError.

        If `reroute` is true, also route the writers to the running primaries, except those in `excluded`.
        """
        for entry in self._writers.take_finished_orders():
            self._tracker.record_outcome(entry)
        if action and action.target in self._servers:
            self._last_action_s = action.began_s
        self._poll_servers(time_s, action)
        rejoining = action.target if action and action.verb == "rejoin" else ""
        self._update_primaries(rejoining)
        self._audit_if_due(time_s, switches, action)
        servers = {name: self._derive_server_state(polled, time_s, action) for name, polled in self._servers.items()}
        primaries = tuple(servers[name] for name in self._primaries or [self._latest_primary])
        full = self._prune_orders(primaries)
        if reroute:
            open_for_orders = [] if full else [p.name for p in primaries if p.state == "up"] or [self._latest_primary]
            self._writers.route_to_servers([name for name in open_for_orders if name not in excluded])
        writers = self._writers
        return ClusterState(
            time_s,
            tuple(servers.values()),
            primaries,
            switches,
            WriterStats(
                writers.acknowledged, writers.orders_per_s, writers.targets, writers.latency_ms, writers.blocked_writers
            ),
            self._compute_reader_stats(time_s, switches, primaries),
            self._control.manager,
            self._audit_result,
            self._audit_began_s >= self._last_action_s,
            self._build_order_listings(),
            full,
            rejoining,
        )

    def has_polled_all_since(self, since_s: float) -> bool:
        """Return whether every running server has responded to a poll that began at `since_s` or later."""
        return all(
            polled.polled_at_s >= since_s
            for polled in self._servers.values()
            if polled.server.state in ("up", "starting")
        )

    def close(self) -> None:
        """Close the connections. Kill the servers first, so that no poll is blocked on one."""
        self._pool.shutdown(cancel_futures=True)
        for polled in self._servers.values():
            polled.probe.close()

    # --- the servers ------------------------------------------------------------------------------------------------

    def _poll_servers(self, time_s: float, action: RunningAction | None) -> None:
        tracker, cut, new_polls = self._tracker, self._control.links.partitioned(), []
        for name, polled in self._servers.items():
            state, pid = self._control.postmaster_status(polled.node)
            if state == "frozen" and name in cut and action and action.verb == "promote":
                continue  # The failover froze this partitioned server for a moment. Keep showing its previous state.
            is_new = state == "up" and pid != polled.polled_pid
            polled.server = replace(
                polled.server, state="starting" if is_new else state, pid=pid, is_partitioned=name in cut
            )
            if state == "up" and polled.pending_poll is None:
                polled.pending_poll = self._pool.submit(
                    polled.probe.poll, tracker.newest, tracker.floor, *tracker.keys_to_poll(name, _MAX_LATE_KEYS)
                )
                polled.pending_pid, polled.pending_orders, polled.pending_since_s = pid, tracker.acknowledged, time_s
                new_polls.append(polled.pending_poll)
        wait(new_polls, _POLL_TIMEOUT_S)
        for name, polled in self._servers.items():
            if polled.pending_poll is not None and polled.pending_poll.done():
                result, polled.pending_poll = polled.pending_poll.result(), None
                if result is not None:
                    self._record_poll(name, polled, result, time_s)

    def _record_poll(self, name: str, polled: _PolledServer, result: ProbeResult, time_s: float) -> None:
        tracker = self._tracker
        known = tracker.orders_on[name]
        newer_orders = known & tracker.acknowledged & ~polled.pending_orders if result.role == "primary" else 0
        tracker.orders_on[name] = tracker.to_bitset(result.keys) | (newer_orders if result.complete else known)
        if polled.pending_pid != polled.server.pid:  # the server has died since the poll began
            return
        polled.polled_orders, polled.polled_pid = polled.pending_orders, polled.pending_pid
        polled.polled_at_s = polled.pending_since_s
        self._reads.append((time_s, name, result.sees_newest))
        polled.server = replace(
            polled.server,
            state="up" if polled.server.state == "starting" else polled.server.state,
            has_primary_role=result.role == "primary",
            follows=result.follows,
            streams=result.streams,
            timeline=result.timeline,
            wal_lsn=result.wal_lsn,
            replayed_lsn=result.replayed_lsn,
        )

    def _update_primaries(self, rejoining: str) -> None:
        """Update the list of primaries.

        A former primary leaves the list when it starts to rejoin as a replica, or when it is down and fenced.
        """
        for name, polled in self._servers.items():
            if name == rejoining:
                polled.server = replace(polled.server, has_primary_role=False)
            if polled.server.has_primary_role and name not in self._primaries:
                self._primaries.append(name)
        for name in list(self._primaries):
            polled = self._servers[name]
            if len(self._primaries) > 1 and polled.server.state != "up" and self._control.is_fenced(polled.node):
                polled.server = replace(polled.server, has_primary_role=False)
            if not polled.server.has_primary_role:
                self._primaries.remove(name)
        self._latest_primary = self._primaries[-1] if self._primaries else self._latest_primary

    def _derive_server_state(self, polled: _PolledServer, time_s: float, action: RunningAction | None) -> ServerState:
        """Return the server's state, with its order counts and whether it can follow the primary."""
        server, tracker, primary = polled.server, self._tracker, self._servers[self._latest_primary].server
        primary_is_reachable = primary.has_primary_role and primary.is_reachable
        upstream = self._servers[server.follows or server.name].server
        streams = server.streams and server.state == "up" and server.timeline == upstream.timeline
        if streams or action or not (primary_is_reachable and server.is_reachable):
            polled.last_streaming_s = time_s
        needs_rejoin = (
            server.follows not in (self._primaries or [self._latest_primary])
            or time_s - polled.last_streaming_s > _CONNECT_GRACE_S
        )
        needs_rejoin |= bool(tracker.orders_on[server.name] & tracker.lost)
        # For a streaming replica, count as missing only orders that were acknowledged before its last poll. It may have
        # received the newer ones since.
        among = polled.polled_orders if streams and primary_is_reachable and server.is_reachable else -1
        other_primaries = [name for name in self._primaries if name != server.name] if server.has_primary_role else []
        is_replica = not server.has_primary_role and server.name != self._latest_primary
        return replace(
            server,
            streams=streams,
            needs_rejoin=needs_rejoin and is_replica and not _will_be_repointed(server, action),
            has=tracker.count_acknowledged_on_server(server.name),
            lacks=tracker.count_missing_on_server(server.name, among),
            alone=tracker.find_orders_only_on(server.name, other_primaries).bit_count() if other_primaries else 0,
        )

    def _compute_reader_stats(
        self, time_s: float, switches: Mapping[str, str], primaries: tuple[ServerState, ...]
    ) -> ReaderStats:
        """Return which servers the readers query, and the share of their recent reads that were stale."""
        while self._reads and self._reads[0][0] < time_s - _READ_WINDOW_S:
            self._reads.popleft()
        primary_names = {primary.name for primary in primaries}
        targets = [name for name in self._servers if (name in primary_names) == (switches["readers"] == "primary")]
        running = tuple(name for name in targets if self._servers[name].server.state == "up")
        freshness = [is_fresh for _, name, is_fresh in self._reads if name in running]
        return ReaderStats(running or tuple(targets), freshness.count(False) / len(freshness) if freshness else None)

    # --- the audit --------------------------------------------------------------------------------------------------

    def _audit_if_due(self, time_s: float, switches: Mapping[str, str], action: RunningAction | None) -> None:
        """Start an audit, which checks the primary for lost orders, if one is due.

        An audit is due after a promotion, a restart or a split brain, and when the primary seems to lack an order. It
        starts only when there is exactly one primary.
        """
        polled = self._servers[self._latest_primary]
        server, tracker = polled.server, self._tracker
        self._was_split |= len(self._primaries) > 1
        if len(self._primaries) != 1 or server.state != "up":
            # A primary that was killed by fencing during a failover does not count as having died.
            self._primary_died |= server.state == "dead" and not (action and action.verb.startswith("promote"))
            self._audit = None
            self._audit_due = self._audit_result is not None and self._audit_result.lost is None
            return
        if self._sole_primary is not None and (self._was_split or self._sole_primary != (server.name, server.pid)):
            old = self._servers[self._sole_primary[0]].server
            began_s = action.began_s if action and action.verb.startswith("promote") else self._last_served_s
            self._audit_result = AuditResult(
                "split" if self._was_split else "restart" if old is server else "promotion",
                server.name,
                self._last_served_switches,
                old_primary_died=self._primary_died,
                took_s=time_s - began_s,
            )
            self._audit_began_s, self._lost, self._recovered = time_s, [], []
            self._was_split, self._audit_due, self._audit = False, True, None
        self._sole_primary, self._primary_died = (server.name, server.pid), False
        if not server.is_partitioned:
            self._last_served_s, self._last_served_switches = time_s, switches
        if self._audit is not None and self._audit.done():
            done, self._audit = self._audit, None
            with contextlib.suppress(ClusterError):  # the primary failed during the audit; retry later
                self._record_audit(server.name, done.result())
        # The writers may log the old primary's last acknowledgements after the first audit has begun, so that audit can
        # miss lost orders. Audit again if the primary lacks an order that is not yet counted as lost.
        is_due = self._audit_due or tracker.count_missing_on_server(server.name, polled.polled_orders) > 0
        if self._audit is None and self._audit_result and is_due:
            keys = (
                tracker.to_keys(bits) for bits in (tracker.acknowledged_not_lost, tracker.failed, tracker.indeterminate)
            )
            self._audit = self._pool.submit(_audit_orders, polled.node, *keys)

    def _record_audit(self, primary: str, audited: _AuditedKeys) -> None:
        assert self._audit_result is not None
        self._tracker.record_audit_result(primary, audited.lost, audited.present)
        self._lost += audited.lost.tolist()
        self._recovered += audited.recovered.tolist()
        listings = (
            _build_order_listing("Acknowledged, but gone", len(self._lost), self._lost[::-1]),
            _build_order_listing("Committed, but never acknowledged", len(self._recovered), self._recovered, "plain"),
        )
        shown = tuple(listing for listing in listings if listing.count)[:1]
        self._audit_result, self._audit_due = replace(self._audit_result, lost=len(self._lost), listings=shown), False

    def _build_order_listings(self) -> tuple[LostOrDivergedRows, ...]:
        if len(self._primaries) > 1:
            listings = []
            for name in self._primaries:
                bits = self._tracker.find_orders_only_on(name, set(self._primaries) - {name})
                keys = self._tracker.lowest_keys(bits, _MAX_LISTED_ORDERS)
                listings.append(_build_order_listing(f"Only on {name}", bits.bit_count(), keys))
            return tuple(listings)
        serves = self._primaries and self._servers[self._latest_primary].server.is_reachable
        return self._audit_result.listings if self._audit_result and serves else ()

    def _prune_orders(self, primaries: tuple[ServerState, ...]) -> bool:
        """Delete old orders that every server has. Return whether the table still exceeds MAX_ORDERS."""
        tracker = self._tracker
        if (
            tracker.max_row_count >= 2 * KEPT_ORDERS
            and len(primaries) == 1
            and self._audit is None
            and not self._audit_due
        ):
            is_idle = all(
                polled.pending_poll is None and polled.server.state == "up" for polled in self._servers.values()
            )
            keys = tracker.max_row_count - KEPT_ORDERS
            any_server_has_lost_orders = any(orders & tracker.lost for orders in tracker.orders_on.values())
            if is_idle and not any_server_has_lost_orders and tracker.forget_oldest_keys(keys):
                for polled in self._servers.values():
                    polled.polled_orders >>= keys
                # A failure of this DELETE is harmless: the next DELETE covers these orders too.
                self._pool.submit(_delete_old_orders, self._servers[self._latest_primary].node, tracker.floor)
        return tracker.max_row_count >= MAX_ORDERS


def _will_be_repointed(server: ServerState, action: RunningAction | None) -> bool:
    """Return whether a running failover is about to point this server at the new primary."""
    return action is not None and action.verb.startswith("promote") and server.is_reachable
