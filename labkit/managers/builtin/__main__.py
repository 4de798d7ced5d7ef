"""Entry point of a cluster's watcher process: `python -m labkit.managers.builtin NAME`. See watcher.py."""

import sys
from pathlib import Path

from labkit.managers import manager_record
from labkit.managers.builtin.manager import BuiltinManager
from labkit.managers.builtin.watcher import FailoverWatcher
from labkit.managers.manager_metadata import BUILTIN


def main(name: str) -> None:
    cluster, stored = BuiltinManager().find(name), manager_record.read(name)
    if cluster is None or stored is None:
        sys.exit(f"the built-in manager has no cluster {name}")
    for node in cluster.nodes:
        node.host, node.port = node._peer  # connect through the relays, so that partitions affect the watcher too
    FailoverWatcher(cluster.unmanaged_cluster, BUILTIN.resolve_timings(stored.preset, stored.timings), Path.cwd()).run()


if __name__ == "__main__":
    main(sys.argv[1])
