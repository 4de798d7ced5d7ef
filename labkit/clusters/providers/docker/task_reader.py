"""The TaskReader of containers. The Engine API has no run-queue time, so it reads /proc of the engine's host.

A process belongs to the container whose ID is in its cgroup's path. Nothing runs in the measured containers, so they
need no shell, and may restart. If labkit cannot see their processes, a sidecar in the host's PID namespace reads /proc.
"""

import contextlib
import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping

from labkit.clusters.capabilities import TaskReading
from labkit.clusters.providers.docker.engine import Container, Engine
from labkit.clusters.providers.docker.shell_sidecar import ShellSidecar
from labkit.clusters.providers.docker.sidecar_image import find_sidecar_image
from labkit.clusters.system import procfs
from labkit.clusters.system.task_times import ProcessTimes, parse_schedstat, read_process_times
from labkit.errors import ClusterError

_CONTAINER_ID = re.compile(rb"[0-9a-f]{64}")  # as in 0::/system.slice/docker-ID.scope, or 1:cpu:/docker/ID
# For a request such as `times 7 8`, print the files' lines as `7/stat:…`, then all pids in one line, and then `end`.
_SCRIPT = """export LC_ALL=C; cd /proc; command -v grep >/dev/null || exit
while read -r kind pids; do
  files=
  for pid in $pids; do
    if [ "$kind" = times ]; then files="$files $pid/stat $pid/task/*/schedstat"; else files="$files $pid/cgroup"; fi
  done
  grep -s '' /dev/null $files
  echo [0-9]*
  echo end
done"""


class _LocalProcfs:
    """The /proc that labkit itself sees."""

    def read_times_and_list_pids(self, pids: Iterable[int]) -> tuple[dict[int, ProcessTimes], set[int]]:
        return read_process_times(pids), {int(name) for name in os.listdir("/proc") if name.isdigit()}  # noqa: PTH208

    def read_cgroups(self, pids: Iterable[int]) -> dict[int, bytes]:
        cgroups = {}
        for pid in pids:
            with contextlib.suppress(*procfs.GONE_OR_HIDDEN):
                cgroups[pid] = procfs.read_proc_file(f"/proc/{pid}/cgroup")
        return cgroups

    def close(self) -> None:
        """Do nothing, because no file stays open."""


class _SidecarProcfs:
    """The /proc of the engine's host, as a sidecar sees it. Its methods raise ClusterError."""

    def __init__(self, engine: Engine, image: str) -> None:
        self._sidecar = ShellSidecar(engine, image, _SCRIPT, pid_mode="host")

    def read_times_and_list_pids(self, pids: Iterable[int]) -> tuple[dict[int, ProcessTimes], set[int]]:
        files, all_pids = self._read_files("times", pids)
        processes = {}
        for path, text in files.items():
            match path.split("/"):
                case [pid, "stat"]:
                    processes[int(pid)] = ProcessTimes(procfs.sum_cpu_ticks(procfs.parse_stat(text)[1]), {})
                case [pid, "task", task_id, "schedstat"] if int(pid) in processes:
                    processes[int(pid)].tasks[int(task_id)] = parse_schedstat(text)
        return processes, all_pids

    def read_cgroups(self, pids: Iterable[int]) -> dict[int, bytes]:
        files, _ = self._read_files("cgroups", pids)
        return {int(path.removesuffix("/cgroup")): text for path, text in files.items()}

    def close(self) -> None:
        self._sidecar.close()

    def _read_files(self, kind: str, pids: Iterable[int]) -> tuple[dict[str, bytes], set[int]]:
        try:
            response = self._sidecar.request(" ".join([kind, *map(str, pids)]), terminator=b"\nend\n")
        except ClusterError as error:
            needed = "a container with `--pid host`, and with sh and grep from a node's image"
            raise ClusterError(f"reading the containers' processes needs {needed}: {error.reason}") from error
        *lines, all_pids = response.split(b"\n")
        files = defaultdict[str, bytes](bytes)
        for line in lines:
            path, _, text = line.partition(b":")
            files[path.decode()] += text + b"\n"
        return files, set(map(int, all_pids.split()))


class ContainerTaskReader:
    """A reader of the containers' tasks. Raises ClusterError if it needs a sidecar, and the engine refuses that.

    `finders` return the current container of each name, or raise ClusterError. The nodes come first, because a sidecar
    uses the first container's image.
    """

    may_block = True

    def __init__(self, engine: Engine, finders: Mapping[str, Callable[[], Container]]) -> None:
        self._finders = finders
        self._name_by_container_id: dict[str, str] = {}
        self._container_id_by_pid: dict[int, str] = {}  # empty for a process outside any container
        containers = self._find_containers(finders)
        self._procfs: _LocalProcfs | _SidecarProcfs = _LocalProcfs()
        if not any(map(_is_visible_locally, containers)):
            self._procfs = _SidecarProcfs(engine, next(filter(None, map(find_sidecar_image, containers)), ""))
        self.read_tasks()  # The first reading may start the sidecar, which can take longer than a tick.

    def read_tasks(self) -> TaskReading:
        requested_ns = time.monotonic_ns()
        known = self._name_processes()
        times, all_pids = self._procfs.read_times_and_list_pids(known)
        at_ns = (requested_ns + time.monotonic_ns()) // 2
        self._update_processes(all_pids)
        names = known | self._name_processes()
        if new_pids := [pid for pid in names if pid not in known]:
            times |= self._procfs.read_times_and_list_pids(new_pids)[0]
        processes = defaultdict(list)
        for pid, process in times.items():
            processes[names[pid]].append(process)
        return TaskReading(processes, at_ns)

    def close(self) -> None:
        self._procfs.close()

    def _name_processes(self) -> dict[int, str]:
        """Return the name of the container of each measured process, the oldest process first."""
        names = self._name_by_container_id
        return {pid: names[each] for pid, each in self._container_id_by_pid.items() if each in names}

    def _update_processes(self, all_pids: set[int]) -> None:
        """Forget the processes that have exited, and find the containers of the new ones."""
        self._container_id_by_pid = {pid: each for pid, each in self._container_id_by_pid.items() if pid in all_pids}
        if not (new_pids := sorted(all_pids - self._container_id_by_pid.keys())):
            return
        seen_ids = {"", *self._container_id_by_pid.values(), *self._name_by_container_id}
        cgroups = self._procfs.read_cgroups(new_pids)
        self._container_id_by_pid |= {pid: _parse_container_id(cgroups.get(pid, b"")) for pid in new_pids}
        if not seen_ids.issuperset(self._container_id_by_pid.values()):  # A recreated container has a new ID.
            self._find_containers(self._finders.keys() - self._name_processes().values())

    def _find_containers(self, names: Iterable[str]) -> list[Container]:
        """Look up those of the containers that exist, and remember their IDs."""
        containers = []
        for name in names:
            with contextlib.suppress(ClusterError):
                containers.append(container := self._finders[name]())
                self._name_by_container_id[str(container.id)] = name
        return containers


def _is_visible_locally(container: Container) -> bool:
    """Return whether labkit's own /proc shows a running container's main process."""
    pid = container.attrs["State"]["Pid"]
    return _parse_container_id(_LocalProcfs().read_cgroups([pid]).get(pid, b"")) == container.id


def _parse_container_id(cgroups: bytes) -> str:
    """Return the container's ID in /proc/PID/cgroup, or "". If the engine is in a container too, that comes first."""
    nested_ids: list[bytes] = max(map(_CONTAINER_ID.findall, cgroups.splitlines()), key=len, default=[])
    return nested_ids[-1].decode() if nested_ids else ""
