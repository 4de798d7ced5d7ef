"""Servers for an exercise in a lesson, and psql on them. They end with this process, however that ends."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import tempfile
import threading
from collections.abc import Iterator

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.declared import EMBEDDED
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.system import binaries
from labkit.course.exercises.on_servers.exercise import REPLICAS, Exercise
from labkit.ha import leases

PATIENCE_S = 10.0
_TO_CANCEL_S = 3.0
_MOST_BYTES = 20_000


@contextlib.contextmanager
def servers_for(exercise: Exercise) -> Iterator[Cluster]:
    """A new cluster with the task set. Raises ClusterError."""
    name = leases.unique_name()
    with leases.temporary(EMBEDDED.name, name):
        cluster = providers.provider(EMBEDDED.name).up(ClusterSpec(name, REPLICAS))
        cluster.wait_streaming()
        exercise.begin(cluster)
        yield cluster


def psql(node: Node, typed: str, patience_s: float = PATIENCE_S) -> str:
    """What psql prints for these lines, errors too. What takes longer than `patience_s` is cancelled, as by Ctrl-C."""
    if not node.control.running():
        return "The server is not running."
    keywords = conninfo_to_dict(node.own_conninfo(application_name="psql"))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    environment |= {"PGPASSWORD": str(keywords.pop("password")), "PGCLIENTENCODING": "UTF8"}  # not on a command line
    # In portions, or psql would hold all rows of a huge result.
    options = ["-Xw", "--set=ON_ERROR_STOP=1", "--set=FETCH_COUNT=1000", "--dbname", make_conninfo("", **keywords)]
    with tempfile.TemporaryFile() as lines:
        lines.write(typed.encode(errors="replace"))
        lines.seek(0)
        with subprocess.Popen(
            [binaries.newer_psql(16), *options],
            env=environment,
            stdin=lines,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        ) as process:
            return _printed(process, patience_s)


def _printed(process: subprocess.Popen[bytes], patience_s: float) -> str:
    read, is_late = threading.Event(), threading.Event()

    def send(number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has ended
            os.killpg(process.pid, number)

    def watch() -> None:
        if not read.wait(patience_s):
            is_late.set()
            send(signal.SIGINT)
            read.wait(_TO_CANCEL_S)
        send(signal.SIGKILL)

    watcher = threading.Thread(target=watch)
    watcher.start()
    assert process.stdout is not None
    try:
        printed = process.stdout.read(_MOST_BYTES)
    finally:
        read.set()
        watcher.join()
    notes = [f"Cancelled after {patience_s:g} s."] * is_late.is_set()
    notes += ["The rest is left out."] * (len(printed) == _MOST_BYTES)
    return "\n".join([printed.decode(errors="replace").rstrip(), *notes]).strip("\n")
