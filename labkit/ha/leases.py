"""Clusters for the time of a run: whole at its beginning, and taken down at its end, however the run before ended."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator

from labkit._internal import interrupts, paths
from labkit._internal.progress import notice
from labkit._internal.remedies import Remedy, advice
from labkit.clusters import providers, reservation
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.checks import MoreReplicas
from labkit.clusters.providers.declared import ProviderName
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.reservation import alone_on, asked_wait_s, forget, note, noted, will_take_down
from labkit.errors import BadInput, ClusterError, Declined, LabkitError
from labkit.ha import up_down
from labkit.ha.failover.note import unfinished
from labkit.ha.managers.managed_cluster import ManagedCluster

_ANOTHER = "name another with the parameter `cluster`"


@contextlib.contextmanager
def reserved(provider: ProviderName, *names: str) -> Iterator[None]:
    """The clusters for one experiment alone. Raises ClusterError if another has one for longer than is waited."""
    with contextlib.ExitStack() as held:
        for name in names:
            held.enter_context(alone_on(provider, name, f"set LABKIT_WAIT_S, or {_ANOTHER}", asked_wait_s()))
        yield


@contextlib.contextmanager
def lent(provider: ProviderName, spec: ClusterSpec, run: str, *, stays: bool, by_hand: bool) -> Iterator[Cluster]:
    """A reserved cluster, up; stopped afterwards, unless it was running or `stays`.

    `by_hand`: the user works on it meanwhile. Raises as `Provider.up` does.
    """
    source, name = providers.provider(provider), spec.name
    if not source.declared.owns:
        yield source.up(spec)
        return
    was_running = up_down.started_by_hand(name, provider)
    if was_running:
        forget(provider, name, "own")
    with contextlib.ExitStack() as ending:
        if stays or was_running:
            forget(provider, name, "run")
        else:
            ending.enter_context(will_take_down(provider, run, name, purge=False))
            ending.callback(interrupts.shielded()(source.down), name)
        cluster = _whole(provider, spec, run)
        if stays or by_hand:
            forget(provider, name, "own")
        note(provider, name, "unfinished", run)
        try:
            yield cluster
        except (BadInput, Declined):  # they leave the servers whole
            forget(provider, name, "unfinished")
            raise
    forget(provider, name, "unfinished")


def _whole(provider: ProviderName, spec: ClusterSpec, run: str) -> Cluster:
    """A run that did not end well may have left two primaries, a delayed replica, or half a rewind. The cluster is then
    made anew, but only if it is labkit's own.
    """
    source, name = providers.provider(provider), spec.name
    if last := noted(provider, name, "unfinished"):
        if noted(provider, name, "own"):
            notice(f"Run {last} did not finish. Cluster {name}, which only runs have used, is recreated.")
            source.down(name, purge=True)
        else:
            notice(f"Run {last} did not finish. Cluster {name} is yours, and stays as that run left it.")
    there = up_down.find(name, provider=provider)
    if isinstance(there, ManagedCluster):
        return up_down.up(name, spec.replicas, provider=provider)
    if is_new := name not in source.names():  # Docker keeps data where there is no container to find
        note(provider, name, "own", run)
        note(provider, name, "unfinished", run)
    elif there and (cut_off := unfinished(there)):
        raise ClusterError(f"cluster {name} is not whole: {cut_off.reason}", remedy=cut_off.remedies)
    try:
        return source.up(spec)
    except MoreReplicas:
        if not noted(provider, name, "own"):
            raise
        notice(f"Cluster {name}, which only runs have used, has more replicas than this run asks for. It is recreated.")
        source.down(name, purge=True)
        return _whole(provider, spec, run)
    except LabkitError:
        if is_new:  # it was removed again
            forget(provider, name, "own", "unfinished")
        raise


@contextlib.contextmanager
def disposable(provider: ProviderName, run: str, *names: str) -> Iterator[None]:
    """Reserved names, for clusters that a run makes and deletes as it likes; none of them is left afterwards.

    Raises ClusterError if the user has a cluster of such a name.
    """
    source = providers.provider(provider)
    for name in names:
        is_own = noted(provider, name, "own") and not up_down.started_by_hand(name, provider)
        if not is_own and name in source.names():
            helps = [advice(_ANOTHER), Remedy("down", "deletes it", purge=True, name=name, provider=provider)]
            raise ClusterError(f"cluster {name} may hold data of yours, and this experiment deletes it", remedy=helps)
    with will_take_down(provider, run, *names):
        try:
            for name in names:
                note(provider, name, "own", run)
                note(provider, name, "unfinished", run)
            yield
        finally:
            with interrupts.shielded(), contextlib.ExitStack() as every:  # one that resists leaves no other running
                for name in names:
                    every.callback(forget, provider, name, "own", "unfinished")
                    every.callback(source.down, name, purge=True)


def unique_name() -> str:
    """A name for `temporary`, which says whose it is. Processes in two containers may have one id."""
    return f"{reservation.TEMPORARY}{os.getpid()}-{secrets.token_hex(3)}"


@contextlib.contextmanager
def temporary(provider: ProviderName, name: str) -> Iterator[None]:
    """A `unique_name`, reserved. Nothing is left of it afterwards: no cluster, no lock and no note."""
    data, ending = paths.data(), contextlib.ExitStack()
    reservation.take_down_abandoned(provider)
    try:
        ending.callback(reservation.erase, provider, name)
        ending.enter_context(reserved(provider, name))
        ending.enter_context(disposable(provider, name, name))
        yield
    finally:
        with paths.data_in(data):  # the environment or the current folder may have changed meanwhile
            ending.close()
