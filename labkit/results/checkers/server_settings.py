"""The server settings that decide a run's result: their values during the run, and whether commits were durable."""

from collections.abc import Iterable, Mapping, Sequence

from labkit._internal import names
from labkit.results.schema import ConsistencyBlock, ReplicationFields, StreamingReplicationBlock
from labkit.results.store import Run

DECISIVE_SETTINGS = (
    "fsync",
    "synchronous_commit",
    "synchronous_standby_names",
    "full_page_writes",
    "shared_buffers",
    "commit_delay",
    "recovery_min_apply_delay",
)
"""The PostgreSQL settings that are sampled during a load, and shown with every result."""
NETWORK_DELAY = "network delay"
"""The name under which a delay from `Cluster.delay` is recorded among a node's settings."""
NO_FSYNC_WARNING = (
    "Commits were measured with fsync = off: they are not flushed to disk, so they are faster than on a durable server"
)
_IGNORED_BY_ROLE = {
    "primary": ("recovery_min_apply_delay",),
    "replica": ("synchronous_commit", "synchronous_standby_names", "commit_delay"),
}
_INACTIVE_VALUES = ("", "0")
_WRITING_WORKLOADS = (names.INSERT, "simple-update", "tpcb-like")
_COMMIT_BLOCKS = (ReplicationFields, ConsistencyBlock, StreamingReplicationBlock)


def select_effective_settings(settings: Mapping[str, str], role: str | None) -> dict[str, str]:
    """Return `settings` without those that have no effect in `role`, such as synchronous_commit on a replica."""
    return {name: value for name, value in settings.items() if name not in _IGNORED_BY_ROLE.get(role or "", ())}


def format_network_delay(delay_ms: float) -> str:
    """Format a network delay as SHOW formats a time: `25ms`, or `0`."""
    return f"{delay_ms:g}ms" if delay_ms else "0"


def describe_settings(run: Run) -> dict[str, str]:
    """Return each recorded setting's values during the run, as text.

    `off → on` is a change during the load, and `off / on` lists the values of the experiment's arms or trials. If the
    nodes differ, each value is followed by the nodes that had it: `16MB (pg1) / 256MB (pg2, pg3)`.
    """
    described = {name: _describe_history(by_node) for name, by_node in _collect_history(run).items()}
    return described | {name: _join_values(values, " / ") for name, values in _collect_block_settings(run).items()}


def describe_decisive_settings(run: Run) -> dict[str, str]:
    """Return the decisive settings among `describe_settings`. Omit a delay or standby list that was never set."""
    described, unset = describe_settings(run), [_join_values([value], "") for value in _INACTIVE_VALUES]
    wanted = (*DECISIVE_SETTINGS, NETWORK_DELAY)
    return {name: described[name] for name in wanted if name in described and described[name] not in unset}


def describe_compared_settings(groups: Iterable[tuple[str, Sequence[Run]]]) -> dict[str, str]:
    """Return the decisive settings of named groups of runs. A setting that differs reads `A: off, B: on`."""
    by_group = {group: [describe_decisive_settings(run) for run in runs] for group, runs in groups}
    described = {}
    for name in dict.fromkeys(name for runs in by_group.values() for settings in runs for name in settings):
        texts = {
            group: " / ".join(dict.fromkeys(settings.get(name, "none") for settings in runs))
            for group, runs in by_group.items()
        }
        shared, *others = set(texts.values())
        described[name] = ", ".join(f"{group}: {text}" for group, text in texts.items()) if others else shared
    return described


def measures_commits(run: Run) -> bool:
    """Return whether the run's load wrote. An older run did not record that, so its workload's name decides."""
    if run.record.load_writes is not None:
        return run.record.load_writes
    return run.parameters.get("workload") in _WRITING_WORKLOADS or any(
        isinstance(block, _COMMIT_BLOCKS) for block in run.blocks
    )


def measures_commits_without_fsync(run: Run) -> bool:
    """Return whether the load wrote while fsync was off on a primary, or on a replica under synchronous replication."""
    history = _collect_history(run)
    without_fsync = {node for node, values in history.get("fsync", {}).items() if "off" in values}
    if not without_fsync or not measures_commits(run):
        return False
    primaries = history.get("synchronous_commit", {})  # this setting is collected only while a node is primary
    return bool(without_fsync & primaries.keys()) or "synchronous_standby_names" in describe_decisive_settings(run)


def _collect_history(run: Run) -> dict[str, dict[str, list[str]]]:
    """Return setting -> node -> its value at the start of the run, followed by its later values."""
    readings = [
        (node.name, name, value)
        for node in run.record.nodes
        for name, value in select_effective_settings(node.settings, node.role).items()
    ]
    readings += [(change.node, change.name, change.value) for change in run.record.setting_changes]
    history: dict[str, dict[str, list[str]]] = {}
    for node, name, value in readings:
        values = history.setdefault(name, {}).setdefault(node, [])
        if values[-1:] != [value]:
            values.append(value)
    return history


def _collect_block_settings(run: Run) -> dict[str, list[str]]:
    """Return the distinct values that the experiment itself set. They override those at the start of the run."""
    levels: list[str] = []
    modes: list[str] = []
    for block in run.blocks:
        if isinstance(block, ReplicationFields):
            levels.append(block.level)
            modes.append(block.mode)
        elif isinstance(block, ConsistencyBlock):
            levels += block.levels
            modes.append(block.mode)
        elif isinstance(block, StreamingReplicationBlock):
            levels.append(block.arm)
            modes.append("FIRST 1")
    settings = {
        "synchronous_commit": levels,
        "synchronous_standby_names": ["" if mode == "async" else mode for mode in modes],
    }
    if run.experiment == "read-consistency" and isinstance(delay_s := run.parameters.get("delay_s"), int | float):
        settings["recovery_min_apply_delay"] = [f"{max(1, round(delay_s * 1000))}ms"] if delay_s else []
    return {name: list(dict.fromkeys(values)) for name, values in settings.items() if values}


def _describe_history(values_by_node: Mapping[str, list[str]]) -> str:
    nodes_by_text: dict[str, list[str]] = {}
    for node, values in values_by_node.items():
        nodes_by_text.setdefault(_join_values(values, " → "), []).append(node)
    if len(nodes_by_text) == 1:
        return next(iter(nodes_by_text))
    return " / ".join(f"{text} ({', '.join(nodes)})" for text, nodes in nodes_by_text.items() if text != "0")


def _join_values(values: Iterable[str], separator: str) -> str:
    """Join a setting's values. Quote one that is empty or has a space, as postgresql.conf does."""
    return separator.join(f"'{value}'" if not value or " " in value else value for value in values)
