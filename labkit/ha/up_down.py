"""`labkit.up` and `labkit.down`: clusters that the user starts and stops, with a manager or without."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol, runtime_checkable

from labkit._internal import names, paths
from labkit._internal.remedies import Remedy, advice
from labkit.clusters import folders, providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import checks
from labkit.clusters.providers.declared import EMBEDDED, ProviderName
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.state import ClusterState
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.reservation import alone_on, forget, hand_over, keep, noted
from labkit.clusters.system import agents
from labkit.errors import BadInput, ClusterError
from labkit.ha import managers
from labkit.ha.managers import record
from labkit.ha.managers.declared import DECLARED, DEFAULT
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.record import ManagerRecord


def up(
    name: str = "lab",
    replicas: int = 2,
    *,
    provider: str = EMBEDDED.name,
    base_port: int = 0,
    settings: Mapping[str, str] | None = None,
    manager: names.Manager | None = None,
    preset: str | None = None,
    timings: Mapping[str, int] | None = None,
    stores: int | None = None,
    makes_tables: bool = True,
    seeds: bool = True,
) -> Cluster:
    """Bring a cluster up, or find it running: one primary `pg1` and its replicas `pg2` ….

        cluster = labkit.up("mine", replicas=2)

    Of an existing cluster, stopped nodes are started, and delays and partitions are healed.
    The servers run until `labkit.down`, also after this process has ended. `provider` says where they come from:
    embedded (processes on this machine), docker (containers) or attach (those that $LABKIT_ATTACH names). `base_port` 0
    takes free ports. `settings` are PostgreSQL settings on top of configs/postgresql/.

    `manager` (labkit, patroni, pg_auto_failover, repmgr) has that program watch the cluster and promote; an existing
    cluster is taken over with its rows. `preset` names the manager's timings (default, fastest), `timings` are single
    ones that differ, in the manager's own units, and `stores` is how many members its store has. A cluster that has a
    manager keeps it; these three and `settings` stay as they are unless they are given.

    `makes_tables` and `seeds` say which rights are checked on attached servers: those to create labkit's tables, and
    those to seed the users table.

    Raises BadInput, ClusterError, and ProviderUnavailable if this machine cannot run servers, or lacks the manager.
    """
    source, known = providers.provider(provider), None
    if source.declared.owns:
        checks.check_spec(ClusterSpec(name, replicas, base_port, settings or {}))
        folders.private(source.declared.root())
        keep(source.declared.name, name)
    if provider == EMBEDDED.name:
        known = record.read(name)
    if known is None and manager is None:
        asked = {"preset": preset, "timings": timings, "stores": stores}
        if problems := [f"{each}: only a manager has that" for each, value in asked.items() if value is not None]:
            raise BadInput(problems, remedy=advice("name one with `manager`"))
        made = source.up(ClusterSpec(name, replicas, base_port, dict(settings or {}), makes_tables, seeds))
        hand_over(made.provider, name)
        return made
    if provider != EMBEDDED.name:
        raise BadInput(f"manager: {manager} takes over clusters of provider {EMBEDDED.name}, not of {provider}")
    if base_port:
        helps = advice("bring the cluster up there first, then have the manager take it over")
        raise BadInput("base_port: a manager keeps the ports that a cluster has", remedy=helps)
    if known and manager not in (None, known.manager):
        raise ClusterError(
            f"cluster {name} has a manager already: {DECLARED[known.manager].title}",
            remedy=[advice("take another name"), Remedy("recreate", "deletes its rows", name=name, manager=manager)],
        )
    if manager == "external":
        from labkit.ha.managers import external, external_cluster

        return external_cluster.ExternalCluster(external.attached(name))
    servers = state.read(paths.clusters(), name)
    spec = _as_it_is(name, known, servers)
    if preset is not None:
        spec = replace(spec, preset=preset, timings={})
    if timings is not None:
        spec = replace(spec, timings=dict(timings))
    if stores is not None:
        spec = replace(spec, stores=stores)
    if settings is not None:
        spec = replace(spec, settings=dict(settings))
    for agent in agents.found_in(servers.servers) if servers else []:
        agent.resume()  # a paused one is there, and would be waited for
    # An experiment that drives the cluster finds its manager there. One that is to come would restart the servers.
    with contextlib.nullcontext() if known else alone_on(EMBEDDED.name, name):
        hand_over(EMBEDDED.name, name)
        return managers.manager(known.manager if known else str(manager)).up(replace(spec, replicas=replicas))


def _as_it_is(name: str, known: ManagerRecord | None, servers: ClusterState | None) -> ManagedSpec:
    """The specification of a cluster as it is now; with the default preset if it has no manager."""
    spec = ManagedSpec(name, settings=servers.settings if servers else {}, preset=DEFAULT)
    if known is None:
        return spec
    return replace(spec, preset=known.preset, timings=known.timings, stores=known.stores, links=known.links)


def find(name: str = "lab", *, provider: str = EMBEDDED.name) -> Cluster | None:
    """The cluster in its current state, running or not: a ManagedCluster if it has a manager. None if there is none.

    Raises BadInput, ClusterError.
    """
    there = providers.provider(provider).find(name)
    if there is None or provider != EMBEDDED.name:
        return there
    return managers.found(name) or there


def down(name: str = "lab", *, provider: str = EMBEDDED.name, purge: bool = False) -> None:
    """Stop a cluster and its manager; with `purge` delete their data too. No error if there is none.

        labkit.down("mine", purge=True)

    Raises ClusterError while an experiment uses it.
    """
    source = providers.provider(provider)
    kind = source.declared.name
    with alone_on(kind, name):
        if not purge and noted(kind, name, "own") and started_by_hand(name, kind):
            hand_over(kind, name)
        source.down(name, purge=purge)
        forget(kind, name, "run")
        if purge:
            hand_over(kind, name)


def started_by_hand(name: str, provider: ProviderName) -> bool:
    """Whether servers of a cluster run that no run is going to stop. The caller has reserved the cluster."""
    there = None if noted(provider, name, "run") else providers.provider(provider).find(name)
    return there is not None and any(node.control.running() for node in there.nodes)


@runtime_checkable
class _KnowsItsEnd(Protocol):
    def ended_at(self) -> float: ...


def last_used(name: str, provider: ProviderName) -> float:
    """When a stopped cluster was last used, as `time.time` counts. Raises OSError, ClusterError.

    Every start and stop by labkit writes to its lock; of servers that a reboot ended only their own files tell.
    """
    source = providers.provider(provider)
    written = [source.declared.root() / f".{name}.lock"]
    if provider == EMBEDDED.name and (servers := state.read(paths.clusters(), name)):
        for node in (node for node in servers.nodes if node.has_data):
            written += [node.data / "global" / "pg_control", *(node.data / "pg_wal").iterdir()]
    there = source.find(name)
    ends = [node.control.ended_at() for node in there.nodes if isinstance(node.control, _KnowsItsEnd)] if there else []
    return max([*ends, *(file.stat().st_mtime for file in written)])
