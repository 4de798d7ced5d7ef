"""What differs between the servers of two sides: versions, settings, indexes, TLS, and the scripts they were sent."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from labkit.results.schema import Configured
from labkit.results.store import Run

VERSION, NO_INDEX = "PostgreSQL", "none"


class Unlike(NamedTuple):
    """One thing, and the values that it has in the runs of each side."""

    thing: str
    a: tuple[str, ...]
    b: tuple[str, ...]


def differences(a: Sequence[Run], b: Sequence[Run]) -> list[Unlike]:
    """Only of what all runs have noted: older ones have the version alone."""
    every = [run.record for run in (*a, *b)]
    nodes = [name for name in every[0].configured if all(name in record.configured for record in every)]

    def unlike(thing: str, values: Sequence[str]) -> list[Unlike]:
        sides = (tuple(dict.fromkeys(side)) for side in (values[: len(a)], values[len(a) :]))
        return [Unlike(thing, *sides)] if len(set(values)) > 1 else []

    def on_nodes(thing: str, value: Callable[[Configured], str]) -> Iterator[Unlike]:
        """Servers that changed alike are named together, and all of them not at all."""
        where: dict[Unlike, list[str]] = {}
        for node in nodes:
            for found in unlike(thing, [value(record.configured[node]) for record in every]):
                where.setdefault(found, []).append(node)
        for found, names in where.items():
            yield found if names == nodes else found._replace(thing=f"{thing} on {', '.join(names)}")

    found: list[Unlike] = []
    for name in (name for name in every[0].scripts if all(name in record.scripts for record in every)):
        found += unlike(f"text of {name}", [record.scripts[name].rpartition(":")[2][:6] for record in every])
    if not nodes:
        versions = [record.postgresql.version.partition(" ")[0] for record in every if record.postgresql]
        return found + unlike(VERSION, versions) * (len(versions) == len(every))
    tls = list(on_nodes("TLS", lambda each: "on" if each.tls else "off"))
    found += [*on_nodes(VERSION, lambda each: each.version), *tls]
    indexes = [_indexes(run) for run in (*a, *b)]
    if len(known := [each for each in indexes if each is not None]) == len(indexes):
        for name in sorted(set[str]().union(*known)):
            found += unlike(f"index {name.removeprefix('public.')}", [each.get(name, NO_INDEX) for each in known])
    servers = [record.configured[node] for record in every for node in nodes]
    defaults = {name: tuned.default for server in servers for name, tuned in server.settings.items()}
    # Only the default of a server that has changed the setting is noted, and another major version may have another.
    one_major = len({server.version.partition(".")[0] for server in servers}) == 1
    for name in sorted(defaults.keys() - ({"ssl"} if tls else set())):  # to switch TLS on is one change, not two
        found += on_nodes(name, _setting(name, defaults[name] if one_major else "default"))
    return found


def _setting(name: str, default: str) -> Callable[[Configured], str]:
    return lambda server: server.settings[name].value if name in server.settings else default


def _indexes(run: Run) -> dict[str, str] | None:
    return next((each.indexes for each in run.record.configured.values() if each.indexes is not None), None)


def are_known(runs: Sequence[Run]) -> bool:
    """Whether all have noted their servers' settings and indexes."""
    return all(_indexes(run) is not None for run in runs)
