"""One user of a cluster at a time, and what becomes of the cluster when that one is killed.

Beside the clusters of a provider lie, for each NAME:

    .NAME.experiment.lock   held by the experiment that drives the servers, or by whoever stops or deletes them
    .NAME.run               the run that will take the servers down; if it is killed, its guard does
    .NAME.guard.lock        held by the guard while it does
    .NAME.unfinished        the last run on it, until that has ended well: the servers may be in any state
    .NAME.own               a run made it, and only runs have used it: labkit may recreate it

A temporary cluster is named as its run is, and that name is used once: when the cluster is gone, so are these files.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from labkit._internal import files, forks, paths
from labkit._internal.progress import notice
from labkit._internal.remedies import advice
from labkit.clusters import folders, providers
from labkit.clusters.providers import names
from labkit.clusters.providers.declared import DECLARED, ProviderName
from labkit.errors import BadInput, ClusterError, WaitTimeout

TEMPORARY = "tmp-of-"
_GLANCE_S = 0.2
"""A process that only checks whether a lock is held takes it for a moment."""
_GUARD_S = 300.0
# A shell costs nothing while it waits. Batch systems send SIGTERM to all that a job has started.
_GUARD = "trap '' HUP INT TERM; read -r _ || exec \"$@\""


@contextlib.contextmanager
def alone_on(provider: ProviderName, cluster: str, or_else: str = "end it", wait_s: float = 0.0) -> Iterator[None]:
    """Keep every experiment off a cluster. Raises ClusterError if one still uses it after `wait_s`, and BadInput for
    an invalid name.

    `or_else`: in words, what helps beside waiting. Attached servers are not the lab's to reserve.
    """
    if not DECLARED[provider].owns:
        yield
        return
    lock = _file(provider, cluster, "experiment.lock")
    folders.private(lock.parent)

    def busy(process: str) -> ClusterError:
        still = f", after {wait_s:g} s of waiting" if wait_s else ""
        return ClusterError(
            f"an experiment uses cluster {cluster} now (process {process}){still}",
            remedy=[advice("wait until it ends"), advice(or_else)],
        )

    if wait_s and files.is_locked(lock):
        notice(f"an experiment uses cluster {cluster} now; waiting up to {wait_s:g} s for its end")
    with files.locked(lock, busy, max(wait_s, _GLANCE_S)):
        if noted(provider, cluster, "run"):
            with _guard_lock(provider, cluster):  # one that is at work ends first; a later one finds the cluster in use
                pass
        yield


def asked_wait_s() -> float:
    """How long an experiment waits for a cluster that another one uses: $LABKIT_WAIT_S. Raises BadInput."""
    asked = os.environ.get("LABKIT_WAIT_S") or "0"
    if not asked.isdecimal():
        raise BadInput(f"LABKIT_WAIT_S: {asked!r} is not a whole number of seconds, such as 3600")
    return float(asked)


@contextlib.contextmanager
def will_take_down(provider: ProviderName, run: str, *clusters: str, purge: bool = True) -> Iterator[None]:
    """A run takes these clusters down at its end, and deletes them unless `purge` is false.

    If its process ends within the with-block, a guard does: a process that waits for the pipe from this one to close.
    A note is left for those who come after the guard was killed too.
    """
    if not DECLARED[provider].owns:
        yield
        return
    ending = [sys.executable, "-m", __name__, provider, run, "purge" if purge else "stop", *clusters]
    with subprocess.Popen(
        ["/bin/sh", "-c", _GUARD, "labkit-guard", *ending],
        cwd=paths.PACKAGE.parent,
        env=os.environ | {"LABKIT_DATA": str(paths.data())},
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as guard:
        try:
            for cluster in clusters:
                note(provider, cluster, "run", run)
            assert guard.stdin is not None
            with forks.not_inherited(guard.stdin.fileno()):
                yield
        finally:
            for cluster in clusters:
                forget(provider, cluster, "run")
            guard.communicate(b"\n")


def left_by(provider: ProviderName, cluster: str) -> str:
    """The run that was killed before it could take a cluster down; empty if there is none."""
    run = noted(provider, cluster, "run")
    return "" if run and files.is_locked(_file(provider, cluster, "experiment.lock")) else run


def keep(provider: ProviderName, cluster: str) -> None:
    """Servers that a killed run has left are not to be taken down: somebody takes them over, or they are gone."""
    if left_by(provider, cluster):
        with _guard_lock(provider, cluster):
            forget(provider, cluster, "run")


def hand_over(provider: ProviderName, cluster: str) -> None:
    """A cluster is its user's from now on: labkit never recreates it."""
    forget(provider, cluster, "own", "unfinished")


Note = Literal["run", "unfinished", "own"]


def note(provider: ProviderName, cluster: str, what: Note, run: str) -> None:
    if DECLARED[provider].owns:
        folders.private(DECLARED[provider].root())
        files.replace(_file(provider, cluster, what), run, durable=False)


def noted(provider: ProviderName, cluster: str, what: Note) -> str:
    """The run that a note names; empty if there is no such note."""
    try:
        return _file(provider, cluster, what).read_text(encoding="utf-8")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def forget(provider: ProviderName, cluster: str, *notes: Note) -> None:
    for what in notes:
        _file(provider, cluster, what).unlink(missing_ok=True)


def erase(provider: ProviderName, cluster: str) -> None:
    """Remove the locks and notes of a temporary cluster that is gone."""
    for file in DECLARED[provider].root().glob(f".{cluster}.*"):
        file.unlink(missing_ok=True)


def take_down_abandoned(provider: ProviderName) -> None:
    """Delete the temporary clusters whose guards were killed with their runs, as at the end of a container."""
    for file in DECLARED[provider].root().glob(f".{TEMPORARY}*.run"):
        cluster = file.stem.removeprefix(".")
        if left_by(provider, cluster) == cluster:
            _guard(provider, cluster, "purge", cluster)


def _file(provider: ProviderName, cluster: str, what: str) -> Path:
    if problems := names.problems(cluster):  # it would lie elsewhere
        raise BadInput(problems, subject="cluster's name")
    return DECLARED[provider].root() / f".{cluster}.{what}"


def _guard_lock(provider: ProviderName, cluster: str) -> contextlib.AbstractContextManager[None]:
    def slow(process: str) -> WaitTimeout:
        what = f"process {process}, which takes down what a killed run has left of cluster {cluster}"
        return WaitTimeout(f"timed out after {_GUARD_S:g} s waiting for {what}")

    return files.locked(_file(provider, cluster, "guard.lock"), slow, _GUARD_S)


def _guard(provider_name: str, run: str, how: str, *clusters: str) -> None:
    provider = providers.provider(provider_name)
    name = provider.declared.name
    for cluster in clusters:
        with contextlib.suppress(ClusterError), _guard_lock(name, cluster):
            if left_by(name, cluster) == run:
                provider.down(cluster, purge=how == "purge")
                forget(name, cluster, "run")
                if how == "purge":
                    forget(name, cluster, "own", "unfinished")
            if run == cluster and cluster not in provider.names():
                erase(name, cluster)


if __name__ == "__main__":
    _guard(*sys.argv[1:])
