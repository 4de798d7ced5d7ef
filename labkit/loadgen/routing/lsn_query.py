"""The query of a node's current LSN, and which of the polled LSNs may be compared. Neither needs a privilege."""

from typing import Final, NamedTuple

from labkit._internal.lsn import COMMIT_ORDER_TOLERANCE_S, parse_lsn

CURRENT_LSN_SQL: Final = """
(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text"""
POSITION_SQL: Final = f"""
SELECT concat_ws(' ', CASE WHEN pg_is_in_recovery() THEN '0' ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END,
                 coalesce({CURRENT_LSN_SQL}, '0/0'),
                 coalesce(extract(epoch FROM pg_last_xact_replay_timestamp()), 0))"""
_RECENT_POLL_S = 2.0


class PolledPosition(NamedTuple):
    """A result of POSITION_SQL."""

    primary_timeline: int  # 0 on a replica, whose timeline an application's role cannot read
    lsn: int
    replayed_commit_s: float  # 0 if unknown, and on a primary


class DivergenceDetector:
    """A detector of the polled nodes whose LSN belongs to an abandoned timeline.

    These are a primary on an older timeline than another, a node ahead of the primary, and a replica with more WAL
    but an older last commit than another. The last two count as diverged until their position changes.
    """

    def __init__(self) -> None:
        self._positions: dict[str, PolledPosition] = {}
        self._polled_s: dict[str, float] = {}
        self._before_poll: dict[str, dict[str, PolledPosition]] = {}
        self._diverged_at: dict[str, PolledPosition] = {}

    def has_diverged(self, node: str) -> bool:
        return node in self._diverged_at and self._diverged_at[node] == self._positions[node]

    def record_poll(self, node: str, result: str, now_s: float) -> PolledPosition:
        """Record a node's result of POSITION_SQL, and return it parsed."""
        fields = result.split()
        timeline = int(fields[0], 16)
        position = PolledPosition(timeline, parse_lsn(fields[1]), 0.0 if timeline else float(fields[2]))
        self._positions[node], self._polled_s[node] = position, now_s
        recent = [self._positions[name] for name, at_s in self._polled_s.items() if now_s - at_s < _RECENT_POLL_S]
        if 0 < timeline < max(other.primary_timeline for other in recent):
            self._diverged_at[node] = position
        elif timeline or not self.has_diverged(node):
            self._diverged_at.pop(node, None)
            # Compare only positions read before this poll began: since then, a healthy replica may have passed it.
            for name, other in self._before_poll.get(node, {}).items():
                has_older_commit = 0 < other.replayed_commit_s < position.replayed_commit_s - COMMIT_ORDER_TOLERANCE_S
                if other.lsn > position.lsn and (timeline or has_older_commit):
                    self._diverged_at[name] = other
        self._before_poll[node] = self._positions.copy()
        return position
