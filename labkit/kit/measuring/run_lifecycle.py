"""The status of a run: its creation or resumption, and its end as complete or failed."""

import contextlib
import errno
from collections.abc import Iterator

from labkit._internal import paths
from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.system import host_info, private_folders, resource_limits
from labkit.errors import BadInput, Declined, LabkitError, RunError
from labkit.kit.measuring import notebook_runs, running_demos
from labkit.kit.measuring.stored_failure import describe_failure
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.checkers.host_cpu import HOST
from labkit.results.cleanup import discard_new_run
from labkit.results.schema.events import ReadingFailed
from labkit.results.store import Run, RunStore, open_run


def _create_run(p: ServerParameters) -> Run:
    for message in p.list_adjustment_notices():
        print_notice(message, in_hand_in=True)
    private_folders.create_private_folder(paths.runs_folder())
    run = RunStore(paths.runs_folder()).create(p.experiment, p.as_dict(), **host_info.collect_run_environment())
    if failure := resource_limits.read_current_limits().failure:
        run.record_event(ReadingFailed(node=HOST, figure="cgroup limits", reason=failure))
    return run


@contextlib.contextmanager
def manage_run_lifecycle(p: ServerParameters, resumed: Run | None = None) -> Iterator[Run]:
    """Lock a new or resumed run. On exit, mark the run as complete, or as failed with the reason.

    A new run is deleted if its servers or its input are rejected before the first block. Raises RunError if another
    process is executing the run.
    """
    running_demos.stop_all_tasks()
    run = resumed or _create_run(p)
    with run.hold_lock():
        if run.status != "started":
            run.set_status("started")
        try:
            yield run
        except BaseException as error:
            refused = isinstance(error, LabkitError if run.record.postgresql is None else BadInput | Declined)
            if refused and not resumed and not run.blocks:
                discard_new_run(run.path)
                raise
            run.set_status("failed", describe_failure(error))
            notebook_runs.add_finished_run(run)
            kept_note = f"What was measured is kept in {run.path} (status: failed)."
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                remedy = make_text_remedy("free some space and run again")
                disk_full = RunError(f"the disk that holds {run.path} is full", remedy=remedy)
                disk_full.add_note(kept_note)
                raise disk_full from error
            if isinstance(error, LabkitError):
                error.add_note(kept_note)
            raise
        run.set_status("complete")
        notebook_runs.add_finished_run(run)


def open_interrupted_run(name: str, experiment: str) -> Run:
    """Open an interrupted run in order to resume it. Raises BadInput, RunNotFound and RunUnreadable."""
    run = open_run(name, experiment)
    if run.experiment != experiment:
        raise BadInput(f"resume: {run.id} is a run of {run.experiment}, not of {experiment}")
    if run.status == "complete":
        raise BadInput(f"resume: {run.id} is complete, there is nothing to resume")
    return run
