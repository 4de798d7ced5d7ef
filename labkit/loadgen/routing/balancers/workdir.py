"""A balancer's working directory, executable and ports, and the sidecar that stops the balancer when labkit exits.

The directory is next to the servers' directories, so that `labkit down` finds leftover processes. The sidecar (`python
-m labkit.loadgen.routing.balancers`) stops the balancer as soon as labkit exits, even by SIGKILL. If the sidecar is
killed too, the leftover processes and files are removed when the balancer is next started.
"""

import contextlib
import importlib.util
import json
import multiprocessing.connection
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from labkit._internal import files, paths
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.provider_metadata import EMBEDDED, PROVIDER_DECLARATIONS
from labkit.clusters.system import background_agents, local_ports, server_account, server_account_files
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ClusterError, LabkitError
from labkit.loadgen.routing.balancers.spec import BalancerSpec, ProcessSpec

_SBIN_DIRS = ("/usr/sbin", "/usr/local/sbin")
"""The directories in which Debian installs daemons. They are not on an ordinary user's PATH."""
_START_TIMEOUT_S, _STOP_TIMEOUT_S = 30.0, 10.0


@dataclass(frozen=True)
class BalancerWorkdir:
    """The working directory of one balancer, owned by the user that it runs as. All its processes share one log."""

    balancer: BalancerSpec
    folder: Path
    user: ServerAccount
    log: Path

    @property
    def processes(self) -> list[BackgroundAgent]:
        """The balancer's processes: a single one, or one per server."""
        return background_agents.find_agents(self.folder)

    def start_process(self, spec: ProcessSpec) -> None:
        """Write the configuration files of one balancer process and start it. Raises ClusterError if it cannot run."""
        agent = BackgroundAgent(f"{self.balancer.name}-{spec.part}" if spec.part else self.balancer.name, self.folder)
        for name, text in spec.files.items():
            server_account_files.write_secret(self.folder / name, text, self.user)
        agent.log_file.symlink_to(self.log)
        agent.start([str(find_executable(self.balancer)), *spec.arguments], self.user)


def stop_balancer(folder: Path, stop_signal: signal.Signals) -> None:
    """Stop the balancer that runs in `folder`, even with clients connected. Do nothing if it has already stopped."""
    for agent in background_agents.find_agents(folder):
        agent.stop(_STOP_TIMEOUT_S, stop_signal)


def find_executable(balancer: BalancerSpec) -> str | None:
    """Return the path of the balancer's executable, from its Python package or else from PATH, or None if missing."""
    package, _, path = balancer.in_package.partition("/")
    module_spec = importlib.util.find_spec(package) if package else None
    for folder in (module_spec.submodule_search_locations if module_spec else None) or ():
        if Path(folder, path).exists():
            return str(Path(folder, path))
    return shutil.which(balancer.name) or shutil.which(balancer.name, path=":".join(_SBIN_DIRS))


def allocate_ports(count: int, base_port: int, name: str) -> list[int]:
    """Return `count` ports from `base_port` upward, or any free ports if `base_port` is 0. Raises ClusterError."""
    try:
        return local_ports.find_free_ports(count, base_port, [name] * count)
    except ClusterError as error:
        if base_port:
            error.remedies = (
                make_text_remedy("stop that process"),
                make_text_remedy("choose another first port (`--port`, `base_port`), or 0 for any free ones"),
            )
        raise


def get_socket_dir_or_host(node: Node) -> str:
    """Return the node's Unix socket directory if it has one, otherwise its host."""
    return (node.control.socket_folder if isinstance(node.control, EmbeddedServer) else None) or node.host


@contextlib.contextmanager
def create_workdir(balancer: BalancerSpec, mode: str, cluster: Cluster, logs: Path) -> Iterator[BalancerWorkdir]:
    """Create an empty working directory for the with-block. On exit, stop its processes and remove it.

    The log is written to `logs`. Raises ClusterError if this balancer already runs in this mode for the cluster.
    """
    name, user = balancer.name, server_account.choose_server_account()
    log = logs.resolve() / f"{name}-{mode}.log"
    folder = _choose_workdir_path(cluster, f"{name}-{mode}", user)

    def build_already_running_error(process: str) -> ClusterError:
        message = f"{name} is already running for cluster {cluster.name}, in mode {mode} (process {process})"
        return ClusterError(message, remedy=make_text_remedy("stop that balancer first"))

    with files.hold_lock(folder.with_name(f".{folder.name}.lock"), build_already_running_error):
        # Remove what an earlier labkit process left behind if it was killed.
        server_account_files.kill_processes_and_delete_folder(folder)
        server_account_files.create_private_node_folder(folder, user)
        log.parent.mkdir(parents=True, exist_ok=True)
        try:
            yield BalancerWorkdir(balancer, folder, user, log)
        finally:
            server_account_files.kill_processes_and_delete_folder(folder)


def _choose_workdir_path(cluster: Cluster, name: str, user: ServerAccount) -> Path:
    """Return the path of the working directory, next to the servers' directories if there are any."""
    is_embedded = cluster.provider == EMBEDDED.name
    cluster_state = state.read_cluster_state(paths.clusters_folder(), cluster.name) if is_embedded else None
    if cluster_state is not None:
        return cluster_state.servers / name
    provider_root = PROVIDER_DECLARATIONS[cluster.provider].root()
    return server_account.choose_server_folder(provider_root / f"{cluster.name}-balancers" / name, user)


@contextlib.contextmanager
def run_sidecar(directory: BalancerWorkdir, health: Mapping[int, str]) -> Iterator[None]:
    """Run the sidecar process, which serves health checks and stops the balancer when this process exits.

    `health` maps each health check port to the connection string of its node. Raises ClusterError.
    """
    with directory.log.open("ab") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.loadgen.routing.balancers"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=output,
            start_new_session=True,  # Keep Ctrl-C away from the sidecar, which labkit stops itself.
        )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        # Send passwords over stdin, because every user can read a command line.
        settings = {"folder": str(directory.folder), "ended_by": directory.balancer.stop_signal, "health": health}
        process.stdin.write(f"{json.dumps(settings)}\n".encode())
        process.stdin.flush()
        # Wait for the sidecar only if the balancer needs its health checks. The sidecar's other job, stopping the
        # balancer, needs no wait: it works even if labkit exits while the sidecar is still starting.
        if health:
            _wait_for_sidecar(process.stdout, directory)
        yield
    finally:
        stop_balancer(directory.folder, directory.balancer.stop_signal)
        process.stdin.close()
        try:
            process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()


def _wait_for_sidecar(stdout: IO[bytes], directory: BalancerWorkdir) -> None:
    if not multiprocessing.connection.wait([stdout.fileno()], _START_TIMEOUT_S):
        raise ClusterError(
            f"timed out after {_START_TIMEOUT_S:g} s waiting for the health checks of {directory.balancer.name}"
        )
    reply: dict[str, Any] = json.loads(stdout.readline() or '{"ended": true}')
    if "error" in reply:
        raise LabkitError.from_dict(reply["error"])
    if reply:
        raise ClusterError(
            "the balancer's health check process exited during startup", log_tail=files.read_tail(directory.log, 20)
        )
