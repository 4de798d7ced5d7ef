"""The watcher of one cluster as a program: `python -m labkit.ha.managers.builtin NAME`, see watcher.py."""

from __future__ import annotations

import sys
from pathlib import Path

from labkit.ha.managers import record
from labkit.ha.managers.builtin.manager import OwnStepsManager
from labkit.ha.managers.builtin.watcher import Watcher
from labkit.ha.managers.declared import LABKIT


def main(name: str) -> None:
    cluster, known = OwnStepsManager().find(name), record.read(name)
    if cluster is None or known is None:
        sys.exit(f"labkit's own steps have no cluster {name}")
    for node in cluster.nodes:
        node.host, node.port = node.peer  # through the network that can be cut, as another machine would
    Watcher(cluster.servers, LABKIT.timings(known.preset, known.timings), Path.cwd()).run()


if __name__ == "__main__":
    main(sys.argv[1])
