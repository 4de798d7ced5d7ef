"""How far a failover or a rejoin has come, on disk: what is said of one that was cut off, and where the next goes on.

The notes are kept in the folder that a purge removes, so a new cluster of the same name knows nothing of them.
"""

from __future__ import annotations

import contextlib
import json
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from labkit._internal import files
from labkit._internal.remedies import advice
from labkit._internal.replication import Replication
from labkit.clusters import missed
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import ClusterError


@dataclass(frozen=True)
class Note:
    """`step` had begun; `fenced`: the old primary would start as a replica; `promoting`: it was told to become primary,
    whether or not it has."""

    old: str
    step: str
    new: str | None = None
    fenced: bool = False
    promoting: str | None = None


@dataclass(frozen=True)
class Return:
    """A node that was lost, and its way back into the cluster.

    `replication` is what commits waited for before the failover, as far as that was asked; `begun`: a rejoin has;
    `replacing`: its data is being replaced, and of no use if that ends early; `kept`: where a copy of the old data is;
    `stray`: its WAL has a different history from the primary's; `raising`: commits were told to wait for it, and it may
    still lack earlier ones.
    """

    replication: Replication | None = None
    begun: bool = False
    replacing: bool = False
    kept: str | None = None
    stray: bool = False
    raising: bool = False


def promise(cluster: Cluster, node: str, replication: Replication) -> None:
    """Note what commits waited for while `node` was the primary: a failover lowers it."""
    write_return(cluster, node, replace(returning(cluster, node), replication=replication))
    missed.forget(cluster, node)


def returning(cluster: Cluster, node: str) -> Return:
    """What is noted of a node since it was lost, until it has come back."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        facts = json.loads(_return_file(cluster, node).read_text(encoding="utf-8"))
        promised = facts.pop("replication")
        return Return(Replication(**promised) if promised else None, **facts)
    return Return()


def write_return(cluster: Cluster, node: str, facts: Return) -> None:
    """Replace the note."""
    file = _return_file(cluster, node)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.replace(file, json.dumps(asdict(facts)), durable=False)


def remove_return(cluster: Cluster, node: str) -> None:
    _return_file(cluster, node).unlink(missing_ok=True)
    missed.forget(cluster, node)


def _return_file(cluster: Cluster, node: str) -> Path:
    return _root(cluster) / cluster.name / f"rejoin-{node}.json"


def read(cluster: Cluster) -> Note | None:
    """The note of a failover that has begun and not ended; None if there is none."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return Note(**json.loads(_file(cluster).read_text(encoding="utf-8")))
    return None


def write(cluster: Cluster, facts: Note) -> None:
    """Replace the note."""
    file = _file(cluster)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.replace(file, json.dumps(asdict(facts)), durable=False)


def remove(cluster: Cluster) -> None:
    _file(cluster).unlink(missing_ok=True)


def unfinished(cluster: Cluster) -> ClusterError | None:
    """The error, not raised, that describes an unfinished failover or rejoin; None if there is none."""
    found = read(cluster)
    if found is None:
        back = [node.name for node in cluster.nodes if returning(cluster, node.name).begun]
        helps = [cluster.remedy("rejoin", "begins again", node=node) for node in back]
        reason = f"the rejoin of {' and '.join(back)} is under way, or was cut off"
        return ClusterError(reason, remedy=helps) if back else None
    chosen = f", to {found.new}" if found.new else ""
    fenced = f" ({found.old} is fenced: it would start as a replica)" if found.fenced else ""
    return ClusterError(
        f"a failover from {found.old}{chosen} is at, or was cut off in, step {found.step}{fenced}",
        remedy=[cluster.remedy("failover", "goes on"), cluster.remedy("down", "gives up", purge=True)],
    )


def alone_on(cluster: Cluster) -> AbstractContextManager[None]:
    """The right to be the only failover or rejoin of a cluster. Raises ClusterError if another is under way."""
    reason = f"a failover or rejoin of cluster {cluster.name} is under way already"
    busy = ClusterError(reason, remedy=advice("wait until it ends"))
    return files.locked(_root(cluster) / f".{cluster.name}.failover.lock", lambda _: busy)


def _file(cluster: Cluster) -> Path:
    return _root(cluster) / cluster.name / "failover.json"


def _root(cluster: Cluster) -> Path:
    return DECLARED[cluster.provider].root()
