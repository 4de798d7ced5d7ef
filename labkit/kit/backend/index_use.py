"""Whether a backend's search uses a new index, judged from the index's scans and the number of searches."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from labkit._internal.progress import print_notice
from labkit.clusters.cluster import Cluster
from labkit.kit.backend import sessions, statements, waiting
from labkit.kit.backend.backend import Backend
from labkit.kit.backend.indexes import Index, count_scans, read_collation
from labkit.kit.backend.probe import run_probe

# The planner itself scans an index now and then, to find a column's lowest or highest value.
_MIN_SCANS_PER_SEARCH = 0.1
# Busy sessions report their scans once a second, so two thirds of a probe's scans are known at its end.
_PROBE_S, _MIN_SHARE_OF_PLANNED_SCANS = 3.0, 0.6
# `Bitmap Index Scan on users_names`, or `Index Only Scan Backward using "UsersNames" on users`
_SCANNED_INDEX = re.compile(r'(?:Bitmap Index Scan on|Scan(?: Backward)? using) (?:"((?:[^"]|"")+)"|(\S+))')


class IndexUse(NamedTuple):
    """The rise of idx_scan, summed over `indexes` and all nodes, during some successful `searches`."""

    indexes: Sequence[Index]
    scans: int
    searches: int
    collation: str

    @property
    def is_ignored(self) -> bool:
        return self.scans < _MIN_SCANS_PER_SEARCH * self.searches


def measure_index_use(
    stack: Cluster, indexes: Sequence[Index], scans_before: int, searches: int, scans_per_search: float = 1
) -> IndexUse:
    """Count the scans since `scans_before`. Wait for late reports if there are fewer than `scans_per_search`."""
    scans = count_scans(stack, indexes, expected=scans_before + scans_per_search * searches) - scans_before
    with stack.primary()._own_session() as connection:
        return IndexUse(indexes, scans, searches, read_collation(connection))


def probe_index_use(stack: Cluster, backend: Backend, indexes: Sequence[Index], plan: str, users: int) -> IndexUse:
    """Send searches, and count their scans. End the backend's idle sessions if they seem to keep a generic plan.

    `users` is the most that earlier loads had. More would open new sessions, which hide the old ones' plans.
    """
    planned_scans = count_planned_scans(plan, indexes)
    wanted = max(_MIN_SHARE_OF_PLANNED_SCANS * planned_scans, _MIN_SCANS_PER_SEARCH)

    def probe() -> IndexUse:
        scans_before = count_scans(stack, indexes)
        sent = run_probe(backend.search, min(users, sessions.POOL_USERS), _PROBE_S)
        return measure_index_use(stack, indexes, scans_before, sent.requests - sent.failures.total(), wanted)

    waiting.wait_for_backend([backend.search])
    use = probe()
    if not planned_scans or use.scans >= wanted * use.searches:
        return use
    if not any(each.may_be_prepared for each in statements.observe_statements(stack, backend.search, backend.table)):
        return use
    print_notice(
        f"The custom plan uses the index, but {use.searches:,} searches scanned it {use.scans:,} times. A prepared "
        "statement may keep its generic plan, so labkit ends the backend's idle sessions."
    )
    backend.reset_connections(stack)
    return probe()


def count_planned_scans(plan: str, indexes: Sequence[Index]) -> int:
    """Count the nodes of a plan in text format that scan one of `indexes`."""
    names = {index.name for index in indexes}
    return sum((quoted.replace('""', '"') or plain) in names for quoted, plain in _SCANNED_INDEX.findall(plan))
