"""The conditions that repetitions of a workload must share: its scripts, users, rate and connections."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.frames.row_helpers import group_by
from labkit.results import digests
from labkit.results.store import Run

Conditions = Mapping[str, str | float]
"""Values by column name. A condition that does not apply to a load, such as the users at a fixed rate, is 0 or ""."""

CHECKSUM = "checksum"
_CHECKSUM_CHARS = 6
_PARAMETERS = ("vus", "rate", "connections")
CONDITION_NAMES = (CHECKSUM, *_PARAMETERS)
_SPLIT_ORDER = ((CHECKSUM,), ("vus", "rate"), ("connections",))
"""The default connections depend on the users and the target, so they separate only runs that are otherwise equal."""


def read_conditions(run: Run, step: float = 0.0) -> Conditions:
    """Return a run's conditions. `step` is the number of users at one step of a concurrency sweep."""
    given = {name: run.parameters.get(name) for name in _PARAMETERS}
    numbers = {name: float(value) if isinstance(value, int | float) else 0.0 for name, value in given.items()}
    return {CHECKSUM: compute_script_checksum(run), **numbers, "vus": float(step) or numbers["vus"]}


def compute_script_checksum(run: Run) -> str:
    """Return a short checksum of the text of a run's scripts; "" if it has none."""
    of_scripts = sorted(run.record.scripts.values())
    digest = digests.hash_text("".join(of_scripts)) if len(of_scripts) > 1 else "".join(of_scripts)
    return shorten_digest(digest)


def shorten_digest(digest: str) -> str:
    return digest.rpartition(":")[2][:_CHECKSUM_CHARS]


def describe_conditions(conditions: Conditions) -> list[str]:
    """Return a phrase, such as "4 users", for each condition that applies."""
    return [_describe_condition(name, value) for name, value in conditions.items() if value]


def _describe_condition(name: str, value: str | float) -> str:
    if isinstance(value, str):
        return f"{name} {value}"
    if name == "rate":
        return f"rate {value:,.10g}"
    return format_quantity(round(value), "user" if name == "vus" else "connection")


def split_into_repetitions[T](
    series: Sequence[Sequence[T]], read: Callable[[T], Conditions]
) -> list[tuple[Conditions, list[list[T]]]]:
    """Split a baseline's and its candidates' results into parts, in each of which every series has only repetitions.

    Return each part with the conditions that distinguish it, and with one list for each series, which may be empty. A
    condition in which the series merely differ from each other is the subject of the comparison, and splits nothing.
    """
    parts: list[tuple[Conditions, list[list[T]]]] = [({}, [list(items) for items in series])]
    for names in _SPLIT_ORDER:
        parts = [
            ({**known, **conditions}, part)
            for known, lists in parts
            for conditions, part in _split_by(names, lists, read)
        ]
    return parts


def _split_by[T](
    names: Sequence[str], series: list[list[T]], read: Callable[[T], Conditions]
) -> list[tuple[Conditions, list[list[T]]]]:
    grouped = [group_by(items, lambda item: tuple(read(item)[name] for name in names)) for items in series]
    series_by_values = group_by((values for groups in grouped for values in groups), lambda values: values)
    is_mixed = any(len(groups) > 1 for groups in grouped)
    # For example, two arms with 1 user and two arms with 20 users are two comparisons.
    has_several_comparisons = sum(len(sharing) > 1 for sharing in series_by_values.values()) > 1
    if not (is_mixed or has_several_comparisons):
        return [({}, series)]
    order = list(series_by_values) if CHECKSUM in names else sorted(series_by_values)
    return [(dict(zip(names, values, strict=True)), [groups.get(values, []) for groups in grouped]) for values in order]
