"""What every execution of a lab has: its parameters, the table of what ran, and its end."""

from collections.abc import Iterator, Mapping
from typing import Any

from labkit.analysis import run_answers
from labkit.analysis.html_charts.notebook_output import display_outputs
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.kit.measuring import notebook_runs
from labkit.labs import lab_report, memory_limit
from labkit.labs.lab_parameters import LabParameters
from labkit.labs.lab_reservation import RESERVATIONS
from labkit.labs.provenance import kernel_page
from labkit.results.store import Run


class BaseJob:
    """One execution of a lab. `key` names its reservation, and `namespace` has the notebook's variables."""

    def __init__(self, key: tuple[ProviderName, str], p: LabParameters, namespace: Mapping[str, Any]) -> None:
        self._key, self._fail_if, self._earlier_runs = key, p.choose_fail_if(), len(notebook_runs.list_finished_runs())
        self._declared, self._namespace = p, namespace
        self._labelled_parameters = p.label_variables(namespace)
        self._setup_by_cluster: dict[tuple[str, str], Mapping[str, str]] = {}

    @property
    def parameters(self) -> dict[str, Any]:
        """The current values of the lab's parameters, and the `fail_if` with which it started."""
        return self._declared.copy_variables(self._namespace) | {"fail_if": self._fail_if}

    def show_conditions(self, cluster: Cluster, facts: Mapping[str, object] | None = None) -> None:
        """Display what ran: the date, the versions, the machine, the servers, `facts` and the main parameters."""
        key = (cluster.provider, cluster.name)
        if key not in self._setup_by_cluster:  # a rerun after a failover must still show the servers at the start
            self._setup_by_cluster[key] = lab_report.describe_setup(cluster)
        parameters = {**(facts or {}), **self._labelled_parameters}
        if parameters.pop(memory_limit.LABEL, None):  # The table has the limit that Docker reports.
            memory_limit.warn_if_ignored(cluster)
        kernel_page.mark_conditions_shown()
        display_outputs([lab_report.build_conditions(cluster, parameters, self._setup_by_cluster[key])])

    def finish(self) -> None:
        """Release the lab's cluster. Raises RunError if a run since `start_lab` meets the parameter `fail_if`.

        docs/papermill.md#fail-a-job-on-an-invalid-run gives the default of `fail_if`.
        """
        if reserved := RESERVATIONS.pop(self._key, None):
            reserved.release()
        kernel_page.warn_if_outdated(repeat=False)  # labs 3 and 5 have no finding
        if self._fail_if != "never":
            for run in self._open_own_runs():
                if self._can_fail_job(run):
                    run_answers.verdicts(run, self._fail_if)

    def _can_fail_job(self, run: Run) -> bool:
        """Return False for a control or an optional load."""
        return run.label not in notebook_runs.LABELS_WITHOUT_VERDICT

    def _open_own_runs(self) -> Iterator[Run]:
        return notebook_runs.open_runs(notebook_runs.list_finished_runs()[self._earlier_runs :])
