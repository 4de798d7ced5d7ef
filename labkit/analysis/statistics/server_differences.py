"""Differences between the servers of baseline and candidate runs: version, settings, indexes, TLS and scripts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from labkit.results.schema import ServerConfiguration
from labkit.results.store import Run

VERSION, NO_INDEX = "PostgreSQL", "none"


class ServerDifference(NamedTuple):
    """A server property that differs, with its distinct values in the baseline runs (a) and the candidate runs (b)."""

    thing: str
    a: tuple[str, ...]
    b: tuple[str, ...]


def differences(a: Sequence[Run], b: Sequence[Run]) -> list[ServerDifference]:
    """List the differences in properties that all runs recorded. Older runs recorded only the version."""
    records = [run.record for run in (*a, *b)]
    nodes = [name for name in records[0].configured if all(name in record.configured for record in records)]

    def compare_values(thing: str, values: Sequence[str]) -> list[ServerDifference]:
        sides = (tuple(dict.fromkeys(side)) for side in (values[: len(a)], values[len(a) :]))
        return [ServerDifference(thing, *sides)] if len(set(values)) > 1 else []

    def compare_nodes(thing: str, value: Callable[[ServerConfiguration], str]) -> Iterator[ServerDifference]:
        """Yield the differences in one property, grouping nodes that agree. If all agree, name no node."""
        where: dict[ServerDifference, list[str]] = {}
        for node in nodes:
            for difference in compare_values(thing, [value(record.configured[node]) for record in records]):
                where.setdefault(difference, []).append(node)
        for difference, names in where.items():
            yield difference if names == nodes else difference._replace(thing=f"{thing} on {', '.join(names)}")

    result: list[ServerDifference] = []
    for name in (name for name in records[0].scripts if all(name in record.scripts for record in records)):
        result += compare_values(f"text of {name}", [record.scripts[name].rpartition(":")[2][:6] for record in records])
    if not nodes:
        versions = [record.postgresql.version.partition(" ")[0] for record in records if record.postgresql]
        return result + compare_values(VERSION, versions) * (len(versions) == len(records))
    tls = list(compare_nodes("TLS", lambda item: "on" if item.tls else "off"))
    result += [*compare_nodes(VERSION, lambda item: item.version), *tls]
    indexes = [_recorded_indexes(run) for run in (*a, *b)]
    if len(known := [item for item in indexes if item is not None]) == len(indexes):
        for name in sorted(set[str]().union(*known)):
            result += compare_values(
                f"index {name.removeprefix('public.')}", [item.get(name, NO_INDEX) for item in known]
            )
    servers = [record.configured[node] for record in records for node in nodes]
    defaults = {name: tuned.default for server in servers for name, tuned in server.settings.items()}
    # A default is recorded only by servers that override it, and it may differ between major versions.
    one_major = len({server.version.partition(".")[0] for server in servers}) == 1
    for name in sorted(defaults.keys() - ({"ssl"} if tls else set())):  # report enabling TLS only once
        result += compare_nodes(name, _setting_getter(name, defaults[name] if one_major else "default"))
    return result


def _setting_getter(name: str, default: str) -> Callable[[ServerConfiguration], str]:
    return lambda server: server.settings[name].value if name in server.settings else default


def _recorded_indexes(run: Run) -> dict[str, str] | None:
    return next((server.indexes for server in run.record.configured.values() if server.indexes is not None), None)


def have_server_details(runs: Sequence[Run]) -> bool:
    """Return whether all these runs recorded their servers' settings and indexes."""
    return all(_recorded_indexes(run) is not None for run in runs)
