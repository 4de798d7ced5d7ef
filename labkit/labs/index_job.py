"""One execution of lab 6, which measures the search without and with an index."""

from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_count
from labkit.analysis.html_charts.notebook_output import display_outputs
from labkit.analysis.report.run_summary import had_cpu_interference
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.errors import BadInput
from labkit.kit.backend import index_changes, index_use, indexes, sessions, waiting
from labkit.kit.backend.backend import Backend
from labkit.kit.backend.lock_watch import LockWatch
from labkit.labs import dropped_indexes, index_finding
from labkit.labs.own_stack.stack_job import StackJob
from labkit.labs.provenance.kernel_page import warn_if_outdated
from labkit.results.store import Run


class IndexJob(StackJob):
    """One execution of lab 6; from `labkit.start_lab`. A load that only overloads the backend does not fail the job."""

    _stack: ComposeCluster
    _earlier_indexes: list[indexes.Index]  # Any other index is the student's new one.
    _counters_before_loads = indexes.IndexCounters()
    _counted: tuple[list[str], index_use.IndexUse] | None = None  # with the ids of the loads

    def prepare_stack(self, stack: ComposeCluster) -> dict[str, Any]:
        """Restore the settings and CPU limits that an aborted lab has left. Return the arguments of `find_backend`."""
        self._stack = stack
        self._earlier_indexes = self._list_indexes()
        return super().prepare_stack(stack)

    def drop_index(self, backend: Backend, drop_index: str, create_index: str) -> None:
        """Try both texts of SQL in a transaction that is rolled back, and then run `drop_index`.

        The trial builds the index, without CONCURRENTLY and VACUUM. Until `create_index` has run, a cell that fails
        prints the statement that restores the dropped index.

        If a statement waits for a lock, this names the blocking session. It ends an idle transaction of the backend
        that has not written, and gives up on any other after 20 s. Raises BadInput if the trial fails or adds no index,
        and ClusterError.
        """
        locks, before = self._watch_locks(backend), self._list_indexes()
        index_changes.try_index_change(self._stack, locks, drop_index, create_index)
        try:
            index_changes.execute(self._stack, locks, "drop_index", drop_index)
        finally:
            self._earlier_indexes = self._list_indexes()
            dropped_indexes.remember(self._stack, indexes.exclude_indexes(before, self._earlier_indexes))
        waiting.wait_for_backend([backend.search], ended_sessions=locks.ended_sessions)

    def create_index(self, backend: Backend, create_index: str) -> None:
        """Run `create_index`, and wait for the replicas. It handles locks as `drop_index` does.

        Raises ClusterError, and BadInput if the backend fails afterwards.
        """
        locks = self._watch_locks(backend)
        index_changes.execute(self._stack, locks, "create_index", create_index)
        dropped_indexes.forget(self._stack)
        waiting.wait_for_backend([backend.search], ended_sessions=locks.ended_sessions)

    def check_index_use(self, backend: Backend, plan: str) -> None:
        """Search for a few seconds, and print a notice if `idx_scan` shows that the backend ignores the new index.

        This calls `backend.reset_connections` only if the backend does not use the index as the custom `plan` does, and
        prepares its statements or leaves transactions open. Raises BadInput if there is no new index, or if the backend
        fails.
        """
        new, users = self._list_new_indexes(), max(self.parameters["user_counts"])
        use = index_use.probe_index_use(self._stack, backend, new, plan, users)
        if use.is_ignored:
            print_notice(f"{index_finding.describe_ignored_index(use)} The lab goes on, and its finding will say so.")
        self._counters_before_loads = indexes.read_counters(self._stack, new)

    def count_index_scans(self, backend: Backend, plan: str, loads: Sequence[Run]) -> pd.DataFrame:
        """Return a table of the new index: its size, and the rise of its `idx_scan` on all nodes during `loads`.

        PostgreSQL counts a transaction's scans when it ends. If the scans that `plan` predicts are missing, this ends
        the backend's idle transactions that have not written. Raises BadInput if the backend then fails.
        """
        use = self._get_index_use(plan, loads)
        if use.is_undecided:
            ended = index_use.end_transactions_that_hide_scans(self._stack, backend)
            use = self._measure_index_use(plan, loads)
            sessions.recover_pool(backend.search)
            waiting.wait_for_backend([backend.search], ended_sessions=ended)
        facts = {
            "index": ", ".join(index.name for index in use.indexes),
            "size": index_finding.format_size(use),
            "scans (idx_scan on all nodes)": format_count(use.scans),
            "successful searches, without the warm-ups": format_count(use.searches),
            "the database's collation": use.collation,
        }
        return FullTextFrame({"value": facts}).rename_axis("with the index")

    def show_finding(self, runs: Mapping[str, Sequence[Run]], plans: Mapping[str, str]) -> None:
        """Display the finding and the warnings. Both dicts have the entries "no index" and "index".

        Raises BadInput if one is missing.
        """
        warn_if_outdated()
        index_finding.check_steps(runs, plans)
        use = self._get_index_use(plans[index_finding.AFTER], runs[index_finding.AFTER])
        display_outputs([index_finding.build_finding(runs, plans, use)])

    def _get_index_use(self, plan: str, loads: Sequence[Run]) -> index_use.IndexUse:
        """Count the scans once for each series of loads, so that the student's later queries do not add to them."""
        if self._counted and self._counted[0] == [run.id for run in loads]:
            return self._counted[1]
        return self._measure_index_use(plan, loads)

    def _measure_index_use(self, plan: str, loads: Sequence[Run]) -> index_use.IndexUse:
        tables = [run.table() for run in loads]
        searches = sum(int(table["requests"].sum() - table["errors"].sum()) for table in tables)
        new, before = self._list_new_indexes(), self._counters_before_loads
        use = index_use.measure_index_use(self._stack, new, plan, before, searches)
        self._counted = [run.id for run in loads], use
        return use

    def _watch_locks(self, backend: Backend) -> LockWatch:
        return LockWatch(self._stack, index_use.find_search_clients(self._stack, backend))

    def _list_indexes(self) -> list[indexes.Index]:
        with self._stack.primary()._own_session() as connection:
            return indexes.list_indexes(connection)

    def _list_new_indexes(self) -> list[indexes.Index]:
        if new := indexes.exclude_indexes(self._list_indexes(), self._earlier_indexes):
            return new
        raise BadInput("create_index: the database has no index that this lab has created; run all cells")

    def _can_fail_job(self, run: Run) -> bool:
        if self._fail_if == "disturbed" and had_cpu_interference(run):
            return True
        return not index_finding.is_only_overloaded(run)
