"""The sentences of a lab's finding on a kill: the price of a quorum, and the stored kill in the other mode."""

import contextlib
import zlib
from collections.abc import Iterable, Sequence
from typing import Literal

from labkit._internal import paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.frames.block_timeline import tabulate_operations
from labkit.analysis.notebook_figures import SERIES_NAMES
from labkit.errors import RunError
from labkit.labs.acknowledged_writes import tabulate_successes
from labkit.labs.sync_rep_waits import count_waiting_commits
from labkit.results import run_labels
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run, read_run

_SYNCHRONOUS_MODES = ("ANY 1", "FIRST 1")
_MIN_STALL_S = 0.1


def name_mode(mode: str) -> str:
    """Name a lab's replication mode in a sentence."""
    names = {"async": "asynchronous replication", "keep": "the stack's own mode"}
    return names.get(mode, f"synchronous replication (`{mode}`)")


def name_mode_briefly(mode: str) -> str:
    """Name a mode as `name_mode` does, but a synchronous one only by its setting, such as "`ANY 1`"."""
    return name_mode(mode) if mode in ("async", "keep") else f"`{mode}`"


def title_mode(mode: str) -> str:
    """Name a lab's replication mode in a title, a table or a warning."""
    return "asynchronous" if mode == "async" else mode


def read_mode(run: Run) -> str:
    """Return the primary's replication mode at the start of a run, such as "ANY 1"; "" if it was not recorded."""
    names = read_standby_names(run)
    return "" if names is None else str(SyncReplicationSetting.from_standby_names(names))


def read_standby_names(run: Run) -> str | None:
    """Return the primary's synchronous_standby_names at the start of a run; None if it was not recorded."""
    for node in run.record.nodes:
        if node.role == "primary" and (names := node.settings.get("synchronous_standby_names")) is not None:
            return names
    return None


def find_isolation_s(run: Run) -> tuple[float, float] | None:
    """Return the seconds at which the primary lost its last replica, and was killed; None if a replica stayed."""
    operations = tabulate_operations(run)
    kills = operations.loc[operations["verb"] == "kill", "second"]
    losses = operations.loc[operations["verb"].isin(["disconnect", "stop"]), "second"]
    if kills.empty or losses.empty or len(losses) < len(run.record.nodes) - 1:
        return None
    return float(losses.max()), float(kills.min())


def were_replicas_disconnected(runs: Iterable[Run]) -> bool:
    """Return whether the primary had lost all its replicas before each run's kill."""
    return all(map(find_isolation_s, runs))


def describe_losses(losses: Sequence[str], runs: Iterable[Run]) -> str:
    """Return the sentence on the rows that the kills in `runs` lost, from phrases such as "0 of 202 with `ANY 1`"."""
    # A joint hand-in quotes only this sentence, and without the disconnection the loss would pass for the usual one.
    start = "With the replicas disconnected, killing" if were_replicas_disconnected(runs) else "Killing"
    return f"{start} the primary lost {', and '.join(losses)}."


def judge_isolated_commits(run: Run, mode: str) -> Literal["went on", "stopped", "waited", ""]:
    """Return what the mode made commits do after the last disconnection; "" if the run does not show it.

    Commits "waited" if sessions were seen in SyncRep, but some responses still arrived.
    """
    if (isolation := find_isolation_s(run)) is None:
        return ""
    isolated_s, kill_s = isolation
    acknowledged = tabulate_successes(run).query("is_acknowledged")
    if mode == "async":
        return "went on" if acknowledged["second"].between(isolated_s, kill_s).any() else ""
    # A disconnection is recorded at the reload, which the WAL receiver outlives for a moment.
    from_s = (isolated_s + kill_s) / 2
    had_time_to_commit = kill_s - from_s > max(_MIN_STALL_S, 2 * acknowledged["latency_ms"].median() / 1000)
    # A commit whose wait a timeout has cancelled is acknowledged long after it was sent.
    acknowledged_s = acknowledged["second"] + acknowledged["latency_ms"] / 1000
    has_waiting_commits = count_waiting_commits(run) > 0
    if acknowledged_s.between(from_s, kill_s).any():
        return "waited" if has_waiting_commits else ""
    return "stopped" if has_waiting_commits or had_time_to_commit else ""


def label_kill(cluster_name: str, mode: str) -> str:
    """Return the label of lab 2's write load. It adds nothing to a series of `labkit.collect`."""
    label = f"lab 2 {mode} {zlib.crc32(cluster_name.encode()):08x}"
    SERIES_NAMES[label] = ""
    return label


def cite_other_mode(cluster_name: str, mode: str) -> str:
    """Describe lab 2's newest audited kill in the other mode, with its date; empty if there is none."""
    other_modes = _SYNCHRONOUS_MODES if mode == "async" else ("async",)
    stored = [
        (path, other)
        for other in other_modes
        for path in run_labels.find_runs_with_label(paths.runs_folder(), label_kill(cluster_name, other))
    ]
    for path, other in sorted(stored, key=lambda each: each[0].name, reverse=True):
        with contextlib.suppress(RunError, IndexError):  # an interrupted lab has no audit
            run = read_run(path)
            if read_mode(run) != other:  # a saved copy of the lab takes the label from a variable
                continue
            audit = run.audits().query("leading").iloc[0]
            lost = f"{audit['lost']:,} of {audit['acknowledged']:,} acknowledged rows"
            cause = ", with the stale replica promoted" if is_stale_replica(run, audit["node"]) else ""
            return f"In a separate run on {audit['time']:%Y-%m-%d}{cause}, {name_mode(other)} lost {lost}."
    return ""


def is_stale_replica(run: Run, node_name: str) -> bool:
    """Return whether a replica was disconnected before another one during a run."""
    return node_name in _list_disconnected(run)[:-1]


def _list_disconnected(run: Run) -> list[str]:
    """Return the names of the replicas that were disconnected during a run, in that order."""
    return [name for event in run._events_of(UserOperation) if event.verb == "disconnect" for name in event.targets]
