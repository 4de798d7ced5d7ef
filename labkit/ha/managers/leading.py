"""Which server of a cluster leads, by the files of all: where the relays send those who ask for the primary."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


def leader(folder: Path, nodes: Iterable[str]) -> str | None:
    """The node that was started as a primary, or promoted; of several, the one with the newest timeline.

    None between the fencing of a primary and the next promotion. No server is asked, so none that hangs is waited for.
    """
    found = {node: folder / node / "data" for node in nodes}
    # While a node is rewound or copied it has no standby.signal, and no pid file either.
    started = [node for node, data in found.items() if (data / "postmaster.pid").exists()]
    primaries = [node for node in started if not (found[node] / "standby.signal").exists()]
    return max(primaries, key=lambda node: _newest_history(found[node]), default=None)


def _newest_history(data: Path) -> str:
    try:
        return max((file.name for file in data.glob("pg_wal/*.history")), default="")
    except OSError:  # its data is being deleted
        return ""
