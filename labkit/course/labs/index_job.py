"""One execution of lab 6, which measures the search without and with an index."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from labkit.analysis.charts.notebook_output import display_outputs
from labkit.analysis.report.run_summary import had_cpu_interference
from labkit.course.labs import index_finding
from labkit.course.labs.own_stack.stack_job import StackJob
from labkit.course.provenance.kernel_page import warn_if_outdated
from labkit.results.store import Run


class IndexJob(StackJob):
    """One execution of lab 6; from `labkit.start_lab`. A load that only overloads the backend does not fail the job."""

    def show_finding(self, runs: Mapping[str, Sequence[Run]], plans: Mapping[str, str]) -> None:
        """Display the finding and the warnings. Both dicts have the entries "no index" and "index".

        Raises BadInput if one is missing.
        """
        warn_if_outdated()
        display_outputs([index_finding.build_finding(runs, plans)])

    def _can_fail_job(self, run: Run) -> bool:
        if self._fail_if == "disturbed" and had_cpu_interference(run):
            return True
        return not index_finding.is_only_overloaded(run)
