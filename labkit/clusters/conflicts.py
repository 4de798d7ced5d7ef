"""Recovery conflicts: sessions on a replica that its WAL replay is waiting for."""

from __future__ import annotations

from labkit._internal.remedies import Remedy
from labkit._internal.units import all_of
from labkit._internal.wording import printable
from labkit.clusters import sql
from labkit.errors import ClusterError

# Only a lock conflict shows its holder, in pg_locks: pg_blocking_pids does not know the startup process. For a
# snapshot, a buffer pin or a tablespace, every reader is a suspect.
_BLOCKING_SESSIONS = """
SELECT reader.pid, reader.usename::text, reader.application_name, reader.state
FROM pg_stat_activity AS startup, pg_stat_activity AS reader
WHERE startup.backend_type = 'startup' AND reader.pid <> pg_backend_pid() AND CASE
    WHEN startup.wait_event_type = 'Lock' THEN reader.pid IN (
        SELECT held.pid FROM pg_locks AS held JOIN pg_locks AS wanted USING (database, relation)
        WHERE held.granted AND NOT wanted.granted AND wanted.pid = startup.pid AND held.pid <> startup.pid)
    ELSE startup.wait_event ~ '^(RecoveryConflict|BufferPin|BufferCleanup)' AND reader.backend_xmin IS NOT NULL END
ORDER BY reader.pid
"""


def blocked_replay(connection: sql.Connection, node: str) -> ClusterError | None:
    """Return an error, not raised, that names the sessions which block replay; None if there are none."""
    sessions = connection.execute(_BLOCKING_SESSIONS).fetchall()
    if not sessions:
        return None
    named = all_of(printable(f"session {pid} ({', '.join(filter(None, details))})", "") for pid, *details in sessions)
    statement = "SELECT " + ", ".join(f"pg_terminate_backend({pid})" for pid, *_ in sessions)
    return ClusterError(
        f"its WAL replay is blocked by {named}, for up to max_standby_streaming_delay",
        node=node,
        remedy=Remedy("sql", "lets replay continue", statement=statement, node=node),
    )
