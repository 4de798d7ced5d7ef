"""A lab's hold on the name of its cluster or Compose project, and the guard that takes down the lab's servers."""

import atexit
import contextlib
import os
import secrets
import zlib
from typing import Any

import psutil
import psycopg

from labkit._internal import files, notebook_context, notices
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import providers, reservation
from labkit.clusters.providers.provider_metadata import (
    ProviderName,
    find_cluster_name_problems,
)
from labkit.clusters.reservation import cluster_locks, kept_clusters, marker_files, teardown_guard
from labkit.clusters.system import local_ports
from labkit.errors import BadInput, ClusterError, LabkitError, LoadError
from labkit.kit import up_down
from labkit.labs.lab_parameters import ComposeLab, LabParameters, has_default_name
from labkit.labs.own_stack import example_stack

RESERVATIONS: dict[tuple[ProviderName, str], LabReservation] = {}
"""What this process has reserved, by provider and name. A kernel that runs a lab again keeps its reservation."""
FINISHED_WITHOUT_SERVERS: list[LabReservation] = []
"""The reservations released since the last `start_lab` whose servers the lab had deleted."""
_KERNEL_GUARDS: dict[tuple[ProviderName, str], _KernelGuard] = {}
"""The guards of the clusters that this kernel's labs use or have kept, by provider and name."""
_SERVER_ERRORS = (BadInput, ClusterError, LoadError, psycopg.OperationalError, OSError)
_RESTART_ADVICE = (
    "To start it again, run the cell with `labkit.start_lab`, and then the cells between that one and this one."
)


class LabReservation:
    """A lab's locks on its cluster or Compose project, and in a batch job the guard that deletes the lab's servers.

    In JupyterLab only other labs are kept out. The student's own commands still work on the cluster. If the kernel
    ends before the lab's last cell, the servers stop.
    """

    def __init__(self, number: int, p: LabParameters, provider: ProviderName, name: str) -> None:
        self._provider, self._name, self._is_stack, self._guard = provider, name, isinstance(p, ComposeLab), None
        self._owns_servers, self._url = not getattr(p, "project", None), ""
        self._guard_module = example_stack.__name__ if self._is_stack else reservation.__name__
        alternative = "set LABKIT_WAIT_S" + (", or choose another `cluster_name`" if self._owns_servers else "")
        is_batch_job = self._owns_servers and not notebook_context.is_interactive_notebook()
        if (provider, name) in _KERNEL_GUARDS and _has_lost_cluster(provider, name):
            _dismiss_kernel_guard(provider, name)  # or a refusal below would come with the advice to start the lab
        with contextlib.ExitStack() as locks:
            holder = _describe_lab(number)
            locks.enter_context(cluster_locks.reserve_for_lab(provider, name, holder, alternative, is_job=is_batch_job))
            if self._owns_servers:
                self._claim_name(p, holder, alternative)
            if is_batch_job:
                job = f"lab-{number}-{secrets.token_hex(3)}"
                self._guard = teardown_guard.start_guard(provider, job, "purge", [name], self._guard_module)
                assert self._guard.stdin is not None
                locks.enter_context(files.drop_descriptor_on_fork(self._guard.stdin.fileno()))
                marker_files.write_run_id_marker(provider, name, "run", job)
            self._locks = locks.pop_all()
        # The guard acts only on a cluster that is not locked, and Python may close the guard's pipe before the locks.
        atexit.register(self._locks.close)

    def _claim_name(self, p: LabParameters, holder: str, alternative: str) -> None:
        """Mark the cluster as a lab's. Raises ClusterError if it is the user's, because the lab would delete it."""
        kept_clusters.take_over_kept_cluster(self._provider, self._name, holder, alternative)
        _dismiss_kernel_guard(self._provider, self._name)
        if not self._may_delete_existing(p) and self._exists():
            remedies = [make_text_remedy("choose another `cluster_name`")]
            if not self._is_stack:
                remedies.append(Remedy("down", "deletes it", purge=True, name=self._name, provider=self._provider))
            reason = f"cluster_name: {self._name} exists and may hold data of yours, and this lab would delete it"
            raise ClusterError(reason, remedy=remedies)
        marker_files.remove_markers(self._provider, self._name, "claimed")
        marker_files.write_run_id_marker(self._provider, self._name, "lab", holder)

    def _may_delete_existing(self, p: LabParameters) -> bool:
        if marker_files.read_run_id_marker(self._provider, self._name, "claimed"):
            return False
        return has_default_name(p) or bool(marker_files.read_run_id_marker(self._provider, self._name, "lab"))

    def stop_servers_if_kernel_ends(self) -> None:
        """Have a guard stop the lab's servers if this kernel ends before `release`. A batch job has its own guard."""
        if self._owns_servers and self._guard is None:
            _start_new_kernel_guard(self._provider, self._name, kept_clusters.STOP_KEPT, self._guard_module)

    def keep_example(self) -> bool:
        """Have a guard delete the example stack when this kernel ends, and say so. Return False if none can start."""
        try:
            _start_new_kernel_guard(self._provider, self._name, kept_clusters.PURGE_KEPT, self._guard_module)
        except OSError:
            return False
        notices.print_notice(
            f"The example {self._name} stays for your own queries. To delete it and free its port, restart the kernel."
        )
        return True

    def _exists(self) -> bool:
        if self._is_stack:
            return example_stack.has_containers_or_volumes(self._name)
        return self._name in providers.get_provider(self._provider).list_cluster_names()

    def claim_example_url(self) -> str:
        """Return an address with a free port, so that the example can run beside one that has the default port."""
        if not self._url:
            with local_ports.hold_chosen_ports():
                (port,) = local_ports.find_free_ports(1, 0, ["backend"])
            local_ports.claim_port(port, self._locks)
            self._url = f"http://127.0.0.1:{port}"
        return self._url

    def release(self) -> None:
        atexit.unregister(self._locks.close)
        with self._locks:
            if self._guard is not None:
                marker_files.remove_markers(self._provider, self._name, "run", even_if_held=True)
                self._guard.communicate(b"\n")
            if self._owns_servers and not self._is_kept():
                _dismiss_kernel_guard(self._provider, self._name)
                marker_files.remove_markers(self._provider, self._name, "kept", even_if_held=True)
            if self._owns_servers and not self._exists():
                marker_files.remove_markers(self._provider, self._name, "lab", even_if_held=True)
                FINISHED_WITHOUT_SERVERS.append(self)

    def _is_kept(self) -> bool:
        guard = _KERNEL_GUARDS.get((self._provider, self._name))
        return guard is not None and guard.action == kept_clusters.PURGE_KEPT and self._exists()

    def print_restart_advice(self) -> None:
        servers = "example stack" if self._is_stack else "cluster"
        notices.print_to_stderr(f"The lab's last cell has deleted its {servers} {self._name}. {_RESTART_ADVICE}")


class _KernelGuard:
    """A guard that does `action` when this process ends, if the marker `kept` still holds `id`. Raises OSError."""

    def __init__(self, provider: ProviderName, name: str, guard_id: str, action: str, module: str) -> None:
        self.id, self.action, self._pipe = guard_id, action, contextlib.ExitStack()
        self._process = teardown_guard.start_guard(provider, guard_id, action, [name], module)
        assert self._process.stdin is not None
        self._pipe.enter_context(files.drop_descriptor_on_fork(self._process.stdin.fileno()))

    def is_running(self) -> bool:
        return self._process.poll() is None

    def dismiss(self) -> None:
        self._pipe.close()
        self._process.communicate(b"\n")


def keep_until_kernel_ends(provider: ProviderName, name: str) -> None:
    """Have a guard delete the lab's cluster when this kernel ends, and say so. Without a guard, delete it now."""
    if name not in providers.get_provider(provider).list_cluster_names():
        return
    is_reserved, guard = (provider, name) in RESERVATIONS, _KERNEL_GUARDS.get((provider, name))
    if not is_reserved and (guard is None or _has_lost_cluster(provider, name)):
        notices.print_notice(f"Cluster {name} is left as it is: another job or a command has taken it over.")
        return
    try:
        if is_reserved:
            _start_new_kernel_guard(provider, name, kept_clusters.PURGE_KEPT)
        elif guard and not guard.is_running():
            # Leave the marker as it is: without the lab's lock, writing it could undo another job's takeover.
            _start_kernel_guard(provider, name, guard.id, kept_clusters.PURGE_KEPT)
    except OSError as error:
        _dismiss_kernel_guard(provider, name)
        up_down.down(name, provider=provider, purge=True)
        notices.print_to_stderr(f"Cluster {name} was deleted now: its later deletion could not be arranged ({error}).")
    else:
        notices.print_notice(f"Cluster {name} stays for your own queries, and is deleted when this kernel ends.")


def _has_lost_cluster(provider: ProviderName, name: str) -> bool:
    """Return whether another job or a command has cancelled this kernel's guard of a cluster."""
    return _KERNEL_GUARDS[provider, name].id != marker_files.read_run_id_marker(provider, name, "kept")


def _start_new_kernel_guard(provider: ProviderName, name: str, action: str, module: str = reservation.__name__) -> None:
    """Make a new guard responsible for a cluster. The caller must hold the lab's lock."""
    guard_id = f"kernel-{os.getpid()}-{secrets.token_hex(3)}"
    _start_kernel_guard(provider, name, guard_id, action, module)
    marker_files.write_run_id_marker(provider, name, "kept", guard_id)
    marker_files.remove_markers(provider, name, "claimed")


def _start_kernel_guard(
    provider: ProviderName, name: str, guard_id: str, action: str, module: str = reservation.__name__
) -> None:
    _dismiss_kernel_guard(provider, name)
    _KERNEL_GUARDS[provider, name] = _KernelGuard(provider, name, guard_id, action, module)


def _dismiss_kernel_guard(provider: ProviderName, name: str) -> None:
    if guard := _KERNEL_GUARDS.pop((provider, name), None):
        guard.dismiss()


def explain_deleted_cluster(result: Any) -> None:
    """Print how to start the lab's servers again, below an error that their deletion may have caused."""
    if result and isinstance(result.error_in_exec, _SERVER_ERRORS):
        for finished in FINISHED_WITHOUT_SERVERS:
            finished.print_restart_advice()
        for provider, name in _KERNEL_GUARDS.keys() - RESERVATIONS.keys():
            if _has_lost_cluster(provider, name) and not marker_files.read_run_id_marker(provider, name, "claimed"):
                notices.print_to_stderr(
                    f"Another job has taken over the lab's cluster {name}, or `labkit down` has stopped or deleted it. "
                    + _RESTART_ADVICE
                )


def choose_reserved_name(p: LabParameters) -> tuple[ProviderName, str]:
    """Return the provider and the name whose locks the lab takes. Those of a Compose project are Docker's."""
    if not isinstance(p, ComposeLab):
        return getattr(p, "provider", "embedded"), p.cluster_name
    if not p.project:
        return "docker", p.cluster_name
    name = ",".join(sorted(p.project)) if isinstance(p.project, list | tuple) else _find_project_name(p.project)
    return "docker", f"project-{zlib.crc32(name.encode()):08x}" if find_cluster_name_problems(name) else name


def _find_project_name(project: str | os.PathLike[str]) -> str:
    """Return the name of a Compose project, so that a job which gives its folder takes the same lock."""
    from labkit.clusters.providers.compose.project import ProjectEngine  # the package docker is optional

    try:
        return ProjectEngine().resolve_project(project)
    except LabkitError:  # `labkit.compose` reports this, and the lab's stored results need no project
        return os.fspath(project)


def _describe_lab(number: int) -> str:
    """Name this execution for the error of a second one: the lab, its notebook if that is known, and the process."""
    notebooks = [os.environ.get("JPY_SESSION_NAME", "")]
    if not notebook_context.is_interactive_notebook():
        with OptionalReading():  # papermill starts the kernel, and names the output notebook last
            notebooks = [word for word in psutil.Process(os.getppid()).cmdline() if word.endswith(".ipynb")][-1:]
    return ", ".join(filter(None, [f"lab {number}", *notebooks, f"process {os.getpid()}"]))
