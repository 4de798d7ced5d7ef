"""What a run has recorded about the backends of an API, above all those outside the Compose project."""

from labkit.results.checkers.offered_load import has_too_many_errors
from labkit.results.schema import LoadBlock, OutsideBackend
from labkit.results.store import Run


def _list_outside_backends(run: Run) -> list[OutsideBackend]:
    backends = [run.record.outside_backend, *(each.outside for each in run.record.arm_backends.values())]
    return [backend for backend in backends if backend is not None]


def list_measured_backends(run: Run) -> list[str]:
    """List the names in the samples of the backends that were measured outside the project."""
    return list(dict.fromkeys(backend.name for backend in _list_outside_backends(run) if backend.name))


def list_backend_processes(run: Run) -> list[str]:
    """List the backends that were processes on labkit's machine, and so outside Docker's virtual machine."""
    return list(dict.fromkeys(backend.name for backend in _list_outside_backends(run) if backend.kind == "process"))


def list_backends_of_other_arms(run: Run, arm: str) -> list[str]:
    """List the backends that served only other arms. A proxy at this arm's address may lead to any of the project's."""
    backends = run.record.arm_backends
    if (own := backends.get(arm)) is None:
        return []
    may_be_behind_proxy = not own.name and (own.outside is None or own.outside.may_be_in_project)
    others = [each for each in backends.values() if each.name and each.name != own.name]
    return [each.name for each in others if each.outside is not None or not may_be_behind_proxy]


def has_failed_backend(run: Run, arm: str) -> bool:
    """Return whether an arm is one of several backends, and over 1 % of its requests failed."""
    if arm not in run.record.arm_backends:
        return False
    return has_too_many_errors([block for block in run._blocks_of(LoadBlock) if block.arm == arm and block.has_results])


def describe_unmeasured_backend(run: Run, arm: str) -> str:
    """Return a clause that says that labkit could not see an arm's backend, and why; otherwise ""."""
    of_arm = run.record.arm_backends.get(arm)
    backend = run.record.outside_backend if of_arm is None else of_arm.outside
    if backend is None or backend.kind != "unmeasured":
        return ""
    exception = ", unless it is one of the project's containers" if backend.may_be_in_project else ""
    return f"the backend was not measured{exception} ({backend.reason})"
