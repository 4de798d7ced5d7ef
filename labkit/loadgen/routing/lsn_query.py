"""The SQL expression for a node's current LSN: the replay position on a replica, the write position on a primary."""

from typing import Final

CURRENT_LSN_SQL: Final = """
(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text"""
