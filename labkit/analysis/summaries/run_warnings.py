"""The warnings and conditions of several runs, each once, with the runs that it concerns."""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import quote

from labkit._internal.number_formatting import format_min_to_max, format_percent
from labkit.analysis.formatting import describe_validity_problems
from labkit.analysis.frames.host_cpu import describe_disturbed_turns, name_other_programs, summarize_cpu_interference
from labkit.analysis.summaries.caveats import SHARED_CPU_TAG, SHORT_LOAD_TAGS, describe_short_loads
from labkit.analysis.summaries.run_conditions import CONCURRENT_LOAD, OMITTED_NODES, describe_conditions
from labkit.results.schema.answer import format_condition
from labkit.results.store import Run

_MAX_LISTED_RUNS = 3


class SharedWarning(NamedTuple):
    """A warning, and the names of the runs that have it.

    `key` is the same for this warning in any selection of runs, and `run_ids` comes from `join_run_ids`. A hand-in
    uses both to show each run's warning only once.
    """

    key: str
    runs: str
    text: str
    run_ids: str


def group_warnings(runs: Mapping[str, Run]) -> list[SharedWarning]:
    """List each warning of the named runs once. A run's reasons for being invalid precede its other warnings."""
    names_by_warning: dict[tuple[str, str], list[str]] = {}
    for name, run in runs.items():
        for warning in _list_warnings(run, list(runs.values())):
            names_by_warning.setdefault(warning, []).append(name)
    return [
        SharedWarning(key, _name_runs(names, len(runs)), text, join_run_ids(runs[name] for name in names))
        for (key, text), names in names_by_warning.items()
    ]


def join_run_ids(runs: Iterable[Run]) -> str:
    """Return the runs' ids as one word each, for the HTML attribute `data-runs`."""
    return " ".join(quote(run.id, errors="replace") for run in runs)


def group_conditions(runs: Mapping[str, Run]) -> dict[str, str | None]:
    """Return a note on each condition, which names the runs unless all have it.

    The value is the key by which a hand-in shows the note once; None if the note concerns only these runs.
    """
    names_by_condition: dict[tuple[str, str], list[str]] = {}
    for name, run in runs.items():
        for condition in describe_conditions(run).items():
            names_by_condition.setdefault(condition, []).append(name)
    notes: dict[str, str | None] = {}
    for (label, value), names in names_by_condition.items():
        if len(names) < len(runs):
            notes[f"{label.capitalize()} in {'; '.join(names)}: {value}."] = None
        else:
            notes[format_condition(label, value)] = (
                None if label in (CONCURRENT_LOAD, OMITTED_NODES) else make_condition_key(label, value)
            )
    return notes


def make_condition_key(label: str, value: str) -> str:
    """Return the key that a condition has both in a lab's table "What ran" and in a table's notes."""
    return _with_key(format_condition(label, value))[0]


def _name_runs(names: Sequence[str], total: int) -> str:
    return "All runs" if len(names) == total > _MAX_LISTED_RUNS else "; ".join(names)


def _list_warnings(run: Run, all_runs: Sequence[Run]) -> list[tuple[str, str]]:
    """List the keys and texts of a run's warnings. Those on other programs and short loads cover all runs."""
    answer = run.answer
    warnings = [_with_key(text) for text in describe_validity_problems(answer.problems)]
    for warning in answer.doubts:
        if warning.tag == SHARED_CPU_TAG and not describe_disturbed_turns(run, run.blocks):
            warnings.append((warning.tag, _describe_shared_cpu(all_runs)))
        elif warning.tag in SHORT_LOAD_TAGS:
            warnings.append(("short load", f"{describe_short_loads(all_runs)}."))
        else:
            warnings.append(_with_key(f"{warning.phrase}."))
    return warnings


def _with_key(text: str) -> tuple[str, str]:
    return f"{zlib.crc32(text.encode(errors='replace')):08x}", text


def _describe_shared_cpu(runs: Sequence[Run]) -> str:
    disturbed, totals, usages = zip(*filter(None, map(summarize_cpu_interference, runs)), strict=True)
    shares = format_min_to_max((usage.external_cores / usage.cores for usage in usages), format_percent)
    when = "" if disturbed == totals else f" in {sum(disturbed)} of the {sum(totals)} measurements there"
    others = name_other_programs(*usages, capitalize=True)
    return f"{others} or virtual machines used {shares} of the CPU{when}: times and rates may be off."
