"""What a run has recorded about an API's backend outside the Compose project."""

from __future__ import annotations

from labkit.results.store import Run


def list_measured_backends(run: Run) -> list[str]:
    """List the backend's name in the samples; empty unless one was measured outside the project."""
    backend = run.record.outside_backend
    return [backend.name] if backend and backend.name else []


def list_backend_processes(run: Run) -> list[str]:
    """List the backend's name if it was a process on labkit's machine, and so outside Docker's virtual machine."""
    backend = run.record.outside_backend
    return [backend.name] if backend and backend.kind == "process" else []


def describe_unmeasured_backend(run: Run) -> str:
    """Return a clause that says that labkit could not see the backend, and why; otherwise ""."""
    backend = run.record.outside_backend
    if backend is None or backend.kind != "unmeasured":
        return ""
    exception = ", unless it is one of the project's containers" if backend.may_be_in_project else ""
    return f"the backend was not measured{exception} ({backend.reason})"
