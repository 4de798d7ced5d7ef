"""A temporary cluster for an exercise in a notebook, and psql sessions on its servers.

The servers stop when this process ends, even if it is killed.
"""

import contextlib
import os
import signal
import subprocess
import tempfile
import threading
from collections.abc import Iterator

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import interrupts
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.reservation import disposable_clusters
from labkit.clusters.system import binaries
from labkit.course.exercises.live_cluster.exercise import REPLICAS, LiveClusterExercise

PSQL_TIMEOUT_S = 10.0
_CANCEL_GRACE_S = 3.0
_MAX_OUTPUT_BYTES = 20_000


@contextlib.contextmanager
def create_exercise_cluster(exercise: LiveClusterExercise) -> Iterator[Cluster]:
    """Yield a new temporary cluster that is prepared for the exercise. Raises ClusterError."""
    name = disposable_clusters.make_temporary_cluster_name()
    with disposable_clusters.reserve_temporary_cluster(EMBEDDED.name, name):
        cluster = providers.get_provider(EMBEDDED.name).up(ClusterSpec(name, REPLICAS))
        cluster.wait_streaming()
        exercise.set_up_cluster(cluster)
        yield cluster


def run_psql(node: Node, psql_input: str, patience_s: float = PSQL_TIMEOUT_S) -> str:
    """Run SQL or psql commands on `node`, and return psql's output, including errors.

    After `patience_s` seconds the running statement is cancelled, as with Ctrl-C.
    """
    if not node.control.running():
        return "The server is not running."
    keywords = conninfo_to_dict(node._own_conninfo(application_name="psql"))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    # Pass the password in the environment, where `ps` does not show it.
    environment |= {"PGPASSWORD": str(keywords.pop("password")), "PGCLIENTENCODING": "UTF8"}
    # Without FETCH_COUNT, psql would buffer all rows of a huge result.
    options = ["-Xw", "--set=ON_ERROR_STOP=1", "--set=FETCH_COUNT=1000", "--dbname", make_conninfo("", **keywords)]
    with tempfile.TemporaryFile() as lines, contextlib.ExitStack() as cleanup:
        lines.write(psql_input.encode(errors="replace"))
        lines.seek(0)
        command = [binaries.find_psql_at_least(16), *options]
        with interrupts.defer_interrupts():
            process = subprocess.Popen(
                command,
                env=environment,
                stdin=lines,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            cleanup.enter_context(process)
            cleanup.callback(process.wait)  # after Ctrl-C, Popen itself waits only briefly
            cleanup.callback(process.kill)
        return _read_output(process, patience_s)


def _read_output(process: subprocess.Popen[bytes], timeout_s: float) -> str:
    finished, timed_out = threading.Event(), threading.Event()

    def signal_psql(number: signal.Signals) -> None:
        # macOS raises PermissionError if the process group has already exited.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, number)

    def cancel_on_timeout() -> None:
        if not finished.wait(timeout_s):
            timed_out.set()
            signal_psql(signal.SIGINT)
            finished.wait(_CANCEL_GRACE_S)
        signal_psql(signal.SIGKILL)

    watcher = threading.Thread(target=cancel_on_timeout)
    watcher.start()
    assert process.stdout is not None
    try:
        output = process.stdout.read(_MAX_OUTPUT_BYTES)
    finally:
        finished.set()
        watcher.join()
    notes = [f"Cancelled after {timeout_s:g} s."] if timed_out.is_set() else []
    notes += ["The rest of the output is left out."] if len(output) == _MAX_OUTPUT_BYTES else []
    return "\n".join([output.decode(errors="replace").rstrip(), *notes]).strip("\n")
