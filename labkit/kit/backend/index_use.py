"""Whether a backend's search uses a new index, judged from the index's scans and the number of searches."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from labkit._internal.notices import print_notice
from labkit.clusters.cluster import Cluster
from labkit.kit.backend import sessions, statements, waiting
from labkit.kit.backend.backend import Backend
from labkit.kit.backend.indexes import Index, IndexCounters, count_open_transactions, read_collation, read_counters
from labkit.kit.backend.probe import run_probe

# The planner itself scans an index now and then, to find a column's lowest or highest value.
_MIN_SCANS_PER_SEARCH = 0.1
# Busy sessions report their scans once a second, so two thirds of a probe's scans are known at its end.
_PROBE_S, _MIN_SHARE_OF_PLANNED_SCANS = 3.0, 0.6
_MIN_KNOWN_SHARE = 0.25  # If fewer of the wanted scans are known then, the late reports cannot supply the rest.
# A generic plan may scan the index for its order alone, and then reads half of its entries on average.
_MAX_SHARE_READ_WITH_CONDITION = 0.1
# `Bitmap Index Scan on users_names`, or `Index Only Scan Backward using "UsersNames" on users`
_SCANNED_INDEX = re.compile(r'(?:Bitmap Index Scan on|Scan(?: Backward)? using) (?:"((?:[^"]|"")+)"|(\S+))')


class IndexUse(NamedTuple):
    """The use of `indexes` on all nodes during some successful `searches`.

    Attributes:
        scans: the rise of idx_scan.
        share_read: the mean share of an index's entries that a scan has read.
        planned_scans: the scans of these indexes in the custom plans of one search.
        open_transactions: the idle transactions on the table, whose scans PostgreSQL counts only when they end.
    """

    indexes: Sequence[Index]
    scans: int
    searches: int
    collation: str
    share_read: float = 0.0
    planned_scans: int = 0
    open_transactions: int = 0

    @property
    def has_few_scans(self) -> bool:
        return self.scans < _MIN_SCANS_PER_SEARCH * self.searches

    @property
    def is_undecided(self) -> bool:
        """Whether open transactions may hide the scans that the plan predicts."""
        return self.has_few_scans and self.planned_scans > 0 and self.open_transactions > 0

    @property
    def is_ignored(self) -> bool:
        return self.has_few_scans and not self.is_undecided


def measure_index_use(
    stack: Cluster,
    indexes: Sequence[Index],
    plan: str,
    before: IndexCounters,
    searches: int,
    scans_per_search: float = 1,
) -> IndexUse:
    """Read the counters' rise since `before`. Wait for late reports if there are fewer than `scans_per_search`."""
    after = read_counters(stack, indexes, expected_scans=before.scans + scans_per_search * searches)
    scans, entries = after.scans - before.scans, max(index.entries for index in indexes)
    share_read = (after.entries_read - before.entries_read) / (scans * entries) if scans > 0 and entries > 0 else 0.0
    with stack.primary()._own_session() as connection:
        collation = read_collation(connection)
    planned_scans, open_transactions = _count_planned_scans(plan, indexes), count_open_transactions(stack, indexes)
    return IndexUse(indexes, scans, searches, collation, share_read, planned_scans, open_transactions)


def probe_index_use(stack: Cluster, backend: Backend, indexes: Sequence[Index], plan: str, users: int) -> IndexUse:
    """Send searches, and count their scans. End the backend's idle sessions if they keep a plan from before the index.

    `users` is the most that earlier loads had. More would open new sessions, which hide the old ones' plans.
    """
    planned_scans = _count_planned_scans(plan, indexes)
    wanted = max(_MIN_SHARE_OF_PLANNED_SCANS * planned_scans, _MIN_SCANS_PER_SEARCH)

    def probe() -> IndexUse:
        before = read_counters(stack, indexes)
        sent = run_probe(backend.search, min(users, sessions.POOL_USERS), _PROBE_S)
        searches = sent.requests - sent.failures.total()
        known_scans = read_counters(stack, indexes).scans - before.scans
        is_wanted_in_reach = known_scans >= _MIN_KNOWN_SHARE * wanted * searches
        return measure_index_use(stack, indexes, plan, before, searches, wanted if is_wanted_in_reach else 0)

    waiting.wait_for_backend([backend.search])
    use = probe()
    ignores_condition = "Index Cond:" in plan and use.share_read > _MAX_SHARE_READ_WITH_CONDITION
    follows_plan = use.scans >= wanted * use.searches and not ignores_condition
    if not planned_scans or follows_plan:
        return use
    if not (cause := _find_cause_of_old_plan(stack, backend, use)):
        return use
    print_notice(f"The index's counters do not fit its custom plan, and {cause}. labkit ends its idle sessions.")
    backend.reset_connections(stack)
    return probe()


def _find_cause_of_old_plan(stack: Cluster, backend: Backend, use: IndexUse) -> str:
    """Describe why the backend's sessions may plan differently from a new session; empty if nothing suggests it."""
    if use.open_transactions:  # A transaction that has locked the table may not notice a new index.
        return "the backend leaves its transactions open"
    if any(each.may_be_prepared for each in statements.observe_statements(stack, backend.search, backend.table)):
        return "the backend's prepared statement may keep a generic plan"
    return ""


def find_search_clients(stack: Cluster, backend: Backend) -> sessions.ClientsByNode:
    """Return the clients in pg_stat_activity that are busy while the backend serves one search."""
    return sessions.find_backend_clients(stack, lambda: waiting.wait_for_backend([backend.search]))


def end_transactions_that_hide_scans(stack: Cluster, backend: Backend) -> int:
    """End the backend's idle transactions that have not written, so that they report their scans. Return how many."""
    clients = find_search_clients(stack, backend)
    print_notice(
        "PostgreSQL counts a transaction's scans when it ends, so labkit ends the backend's idle transactions."
    )
    return sessions.end_idle_sessions(stack, clients, states=[sessions.IDLE_IN_TRANSACTION])


def _count_planned_scans(plan: str, indexes: Sequence[Index]) -> int:
    """Count the nodes of a plan in text format that scan one of `indexes`."""
    names = {index.name for index in indexes}
    return sum((quoted.replace('""', '"') or plain) in names for quoted, plain in _SCANNED_INDEX.findall(plan))
