"""Evidence that a server's clients read tables, for loads in which labkit does not choose the nodes.

Table scans alone would mislead: an idle session reports its scans up to 10 s late, and the sampled queries of a run
also scan tables. Client activity alone would include health checks. Reads therefore need both.
"""

from typing import NamedTuple

# User relations have OIDs from 16384.
READ_ACTIVITY_QUERY = """
SELECT extract(epoch FROM now())::float8,
       (SELECT coalesce(sum(pg_stat_get_numscans(oid)), 0)::bigint FROM pg_class WHERE oid >= 16384),
       (SELECT sessions FROM pg_stat_database WHERE datname = current_database()),
       (SELECT coalesce(extract(epoch FROM max(coalesce(state_change, now()))), 0)::float8 FROM pg_stat_activity
        WHERE datname = current_database() AND application_name <> current_setting('application_name'))"""


class ReadActivity(NamedTuple):
    """A row of `READ_ACTIVITY_QUERY`, which covers the current database. Times are on the server's clock."""

    at_s: float
    table_scans: int
    sessions: int  # A backend without a pool is rarely seen in pg_stat_activity, but raises this counter.
    last_active_s: float  # A session that the role may not inspect counts as active.

    def has_reads_since(self, earlier: ReadActivity) -> bool:
        """Return whether clients were active and tables were scanned since an earlier reading."""
        has_active_clients = self.last_active_s > earlier.at_s or self.sessions > earlier.sessions
        return has_active_clients and self.table_scans > earlier.table_scans
