"""Readings of the Docker engine's kernel, for an engine that runs in a virtual machine, as Docker Desktop's does.

The Engine API reports neither the load average nor idle time. But /proc/loadavg and /proc/stat are not namespaced, so
any container can read them. A sidecar does so, because a process in a node would be killed or frozen with the node.
"""

from labkit.clusters.capabilities import CpuTimes, KernelLoad
from labkit.clusters.providers.docker.engine import Engine
from labkit.clusters.providers.docker.shell_sidecar import ShellSidecar
from labkit.errors import ClusterError

# Print one line for each line of input. These are all shell builtins, so a reading starts no process.
_SCRIPT = 'while read -r _; do read -r load </proc/loadavg; read -r cpu </proc/stat; echo "$load $cpu"; done'
_TICKS_PER_S = 100  # USER_HZ


class EngineKernel:
    """The KernelReader of an engine. Its sidecar runs `image`, and removes itself when labkit disconnects or dies."""

    def __init__(self, engine: Engine, image: str) -> None:
        self._sidecar = ShellSidecar(engine, image, _SCRIPT)
        self.cores, self.os = engine.read_capacity().cpus, f"Linux {engine.kernel_release}"

    def read_load(self) -> KernelLoad:
        """Read /proc/loadavg and /proc/stat, after starting the sidecar if necessary. Raises ClusterError."""
        try:
            load1, load5, load15, tasks, _, _, *ticks = self._sidecar.request().split()
            return KernelLoad(
                averages=(float(load1), float(load5), float(load15)),
                runnable=max(int(tasks.partition(b"/")[0]) - 1, 0),
                cpu_times=CpuTimes(*(int(count) / _TICKS_PER_S for count in ticks[: len(CpuTimes._fields)])),
            )
        except (ClusterError, ValueError) as error:
            self.close()
            reason = error.reason if isinstance(error, ClusterError) else error
            raise ClusterError(f"the kernel of Docker's virtual machine cannot be read: {reason}") from error

    def close(self) -> None:
        self._sidecar.close()
