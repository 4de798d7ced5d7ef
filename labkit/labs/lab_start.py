"""`labkit.start_lab`: checks a lab's parameters, reserves its servers, and returns its job."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Literal, overload

from labkit._internal import notebook_context
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.errors import BadInput
from labkit.kit.notebooks.error_scrolling import scroll_to_error
from labkit.kit.notebooks.lab_scrolling import follow_running_lab
from labkit.labs.base_job import BaseJob
from labkit.labs.lab_job import LabJob
from labkit.labs.lab_parameters import LAB_PARAMETERS, IndexLab, OwnStackLab
from labkit.labs.lab_reservation import (
    FINISHED_WITHOUT_SERVERS,
    RESERVATIONS,
    LabReservation,
    choose_reserved_name,
    explain_deleted_cluster,
)
from labkit.labs.provenance import kernel_page

if TYPE_CHECKING:
    from labkit.labs.index_job import IndexJob
    from labkit.labs.own_stack.homework_job import HomeworkJob

_FILE_BACKENDS = ("agg", "cairo", "pdf", "pgf", "ps", "svg", "template")


@overload
def start_lab(number: Literal[4], *, revision: int | None = None) -> HomeworkJob: ...
@overload
def start_lab(number: Literal[6], *, revision: int | None = None) -> IndexJob: ...
@overload
def start_lab(number: Literal[1, 2, 3, 5], *, revision: int | None = None) -> LabJob: ...
def start_lab(number: int, *, revision: int | None = None) -> BaseJob:
    """Check the parameters of a lab, and reserve its cluster until `job.finish()`. The lab's own cell calls this.

        job = labkit.start_lab(3, revision=1)

    The parameters are the caller's global variables. A second execution of the lab fails or waits
    (docs/papermill.md#schedule-jobs). If a batch job ends without `job.finish()`, the servers that it started are
    deleted. If an interactive kernel does, they stop.

    `revision` is the version of this copy of the lab, so leave it as it is.

    Raises BadInput with all problems of the parameters, or if the copy is too old or too new for this labkit. A copy
    without a revision is too old. Raises ClusterError if the cluster is in use, or if `cluster_name` names a cluster
    that no lab has created.
    """
    if number not in LAB_PARAMETERS:
        raise BadInput(f"number: there is no lab {number!r}; the labs are 1 to {len(LAB_PARAMETERS)}")
    namespace = sys._getframe(1).f_globals
    FINISHED_WITHOUT_SERVERS.clear()
    if notebook_context.is_interactive_notebook():
        follow_running_lab()
        for callback in (explain_deleted_cluster, scroll_to_error):
            sys.modules["IPython"].get_ipython().events.register("post_run_cell", callback)
    _show_figures_inline()
    LAB_PARAMETERS[number].check_revision(revision)
    p = LAB_PARAMETERS[number].check_variables(namespace)
    key = choose_reserved_name(p)
    if key not in RESERVATIONS and PROVIDER_DECLARATIONS[key[0]].owns_servers:
        RESERVATIONS[key] = LabReservation(number, p, *key)
    if key in RESERVATIONS:
        RESERVATIONS[key].stop_servers_if_kernel_ends()
    kernel_page.record_cells(number, namespace)
    if isinstance(p, OwnStackLab):
        from labkit.labs.own_stack.homework_job import HomeworkJob  # imported late: it needs the package docker

        return HomeworkJob(key, p, namespace)
    if isinstance(p, IndexLab):
        from labkit.labs.index_job import IndexJob  # likewise

        return IndexJob(key, p, namespace)
    return LabJob(key, p, namespace)


def _show_figures_inline() -> None:
    """Make `plt.show()` reach the notebook although the job has chosen a backend for files, as with MPLBACKEND=Agg."""
    shell = notebook_context.get_kernel_shell()
    if shell is not None and os.environ.get("MPLBACKEND", "").lower() in _FILE_BACKENDS:
        shell.run_line_magic("matplotlib", "inline")
