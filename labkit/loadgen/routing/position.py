"""How far the data of a server has come, in SQL: what a replica has replayed, or a primary written."""

from typing import Final

POSITION: Final = """
(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text"""
