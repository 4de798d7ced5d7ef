"""How the servers of baseline and candidate runs differ: version, settings, indexes, TLS and scripts."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from labkit.analysis.statistics.load_conditions import shorten_digest
from labkit.results.schema import ServerConfiguration
from labkit.results.store import Run

VERSION, NO_INDEX = "PostgreSQL", "none"


class ServerDifference(NamedTuple):
    """A server property that differs, with its distinct values in the baseline runs (a) and the candidate runs (b)."""

    thing: str
    a: tuple[str, ...]
    b: tuple[str, ...]


def list_server_differences(a: Sequence[Run], b: Sequence[Run]) -> list[ServerDifference]:
    """List how the servers of the runs `a` and `b` differ.

    Only properties that every run recorded are compared. Older runs recorded only the PostgreSQL version.
    """
    scripts = _list_script_differences(a, b)
    if not _list_common_nodes([*a, *b]):
        installations = [run.record.postgresql for run in (*a, *b)]
        versions = [postgresql.version.partition(" ")[0] for postgresql in installations if postgresql]
        return scripts + (_compare_values(VERSION, versions, len(a)) if all(installations) else [])
    tls = _compare_nodes(a, b, "TLS", lambda server: "on" if server.tls else "off")
    return [
        *scripts,
        *_compare_nodes(a, b, VERSION, lambda server: server.version),
        *tls,
        *_list_index_differences(a, b),
        *_list_setting_differences(a, b, already_listed={"ssl"} if tls else set()),
    ]


def _list_common_nodes(runs: Sequence[Run]) -> list[str]:
    """List the nodes whose configuration every run recorded."""
    return [name for name in runs[0].record.configured if all(name in run.record.configured for run in runs)]


def _compare_values(property_name: str, values: Sequence[str], baseline_count: int) -> list[ServerDifference]:
    """Return a property's difference, if any. `values` has one entry per run, beginning with the baseline runs."""
    distinct_values = (tuple(dict.fromkeys(group)) for group in (values[:baseline_count], values[baseline_count:]))
    return [ServerDifference(property_name, *distinct_values)] if len(set(values)) > 1 else []


def _compare_nodes(
    a: Sequence[Run], b: Sequence[Run], property_name: str, get_value: Callable[[ServerConfiguration], str]
) -> list[ServerDifference]:
    """List how one server property differs between the runs.

    If only some nodes have the difference, its name lists them, as in "work_mem on pg2, pg3".
    """
    nodes = _list_common_nodes([*a, *b])
    nodes_by_difference: dict[ServerDifference, list[str]] = {}
    for node in nodes:
        values = [get_value(run.record.configured[node]) for run in (*a, *b)]
        for difference in _compare_values(property_name, values, len(a)):
            nodes_by_difference.setdefault(difference, []).append(node)
    return [
        difference if names == nodes else difference._replace(thing=f"{property_name} on {', '.join(names)}")
        for difference, names in nodes_by_difference.items()
    ]


def _list_script_differences(a: Sequence[Run], b: Sequence[Run]) -> list[ServerDifference]:
    digests_by_run = [run.record.scripts for run in (*a, *b)]
    differences = []
    for name in digests_by_run[0]:
        if all(name in digests for digests in digests_by_run):
            short_digests = [shorten_digest(digests[name]) for digests in digests_by_run]
            differences += _compare_values(f"text of {name}", short_digests, len(a))
    return differences


def _list_index_differences(a: Sequence[Run], b: Sequence[Run]) -> list[ServerDifference]:
    if not have_server_details([*a, *b]):
        return []
    indexes_by_run = [_get_recorded_indexes(run) or {} for run in (*a, *b)]
    differences = []
    for name in sorted(set[str]().union(*indexes_by_run)):
        definitions = [indexes.get(name, NO_INDEX) for indexes in indexes_by_run]
        differences += _compare_values(f"index {name.removeprefix('public.')}", definitions, len(a))
    return differences


def _list_setting_differences(a: Sequence[Run], b: Sequence[Run], already_listed: set[str]) -> list[ServerDifference]:
    nodes = _list_common_nodes([*a, *b])
    servers = [run.record.configured[node] for run in (*a, *b) for node in nodes]
    defaults = {name: tuned.default for server in servers for name, tuned in server.settings.items()}
    # run.json stores only the settings that a server overrides, with their default values. Show the stored default for
    # servers without the override. If the major versions differ, defaults may differ too, so show the word "default".
    one_major = len({server.version.partition(".")[0] for server in servers}) == 1
    differences = []
    for name in sorted(defaults.keys() - already_listed):
        get_value = _make_setting_getter(name, defaults[name] if one_major else "default")
        differences += _compare_nodes(a, b, name, get_value)
    return differences


def _make_setting_getter(name: str, default: str) -> Callable[[ServerConfiguration], str]:
    return lambda server: server.settings[name].value if name in server.settings else default


def _get_recorded_indexes(run: Run) -> dict[str, str] | None:
    return next((server.indexes for server in run.record.configured.values() if server.indexes is not None), None)


def have_server_details(runs: Sequence[Run]) -> bool:
    """Return whether all these runs recorded their servers' settings and indexes."""
    return all(_get_recorded_indexes(run) is not None for run in runs)
