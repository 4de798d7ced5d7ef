"""The errors for an unknown name of a run or of a table: what could have been meant, or how to make it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from labkit._internal.remedies import Remedy, advice
from labkit.errors import RunNotFound, RunUnreadable
from labkit.results import layout

if TYPE_CHECKING:
    from labkit.results.schema import RunRecord

FIRST = "read-scaling"
"""The experiment to begin with where none is named."""
_MOST_LISTED = 5


def meant(name: str, experiment: str | None = None) -> str | None:
    """The experiment whose runs a name asks for: the one that is given, or that it begins with; None for any."""
    from labkit.results.schema import BLOCKS  # with pydantic, which `labkit runs` does without

    begins = name.split("/")[0]
    return experiment or (begins if begins in BLOCKS else None)


def not_found(
    name: str, root: Path, experiment: str | None, own: Sequence[str], samples: Sequence[str] = ()
) -> RunNotFound:
    """The error, not raised. `own` and `samples`: the ids of the runs in `root`, and of those that come with labkit, of
    the experiment that is meant."""
    of = f" of {experiment}" if experiment else ""
    if own:
        said = f"there is no run {name!r} in {root}; the newest{of}:{listed(own[-_MOST_LISTED:])}"
        return RunNotFound(
            said + (f"\nand among the samples:{listed(samples)}" if samples else ""), remedy=as_text(name)
        )
    makes = [*as_text(name), Remedy("run", "makes one", experiment=experiment or FIRST)]
    if not samples:
        return RunNotFound(f"there is no run {name!r} in {root}, nor any other{of}", remedy=makes)
    said = f"there is no run {name!r}; among the samples{of}:{listed(samples)}"
    return RunNotFound(f"{said}\nand in {root} there is none{of}", remedy=makes)


def as_text(name: str) -> list[Remedy]:
    """Return the remedy for a name that may be a run id converted to a number, as 230e76 is to 2.3e+78."""
    if not re.fullmatch(r"\d+(?:\.\d+)?(?:e\+\d+)?|inf", name):
        return []
    return [advice("if the id was read as a number, pass it as text: `-r run_id ID` in papermill, in quotes in YAML")]


def no_table(folder: Path, table: str, record: RunRecord[Any] | None, *, was_noted: bool) -> RunUnreadable:
    """The error, not raised, for a table that the run in a folder does not have. `was_noted`: it once had it."""
    said, there = f"{folder.parent.name}/{folder.name} holds no {table}", layout.tables(folder)
    if was_noted:
        return RunUnreadable(f"{said}: they are not kept")
    if table in get_args(layout.Table) and (record is None or not (record.blocks or record.status == "complete")):
        return RunUnreadable(f"{said}: it was cut off before anything was measured")
    if table in there:
        return RunUnreadable(f"{said} of the block that was asked for")
    has = f"its tables are {', '.join(there)}" if there else "it has no tables"
    return RunUnreadable(f"{said}: {has}; run.table() has its figures, and run.requests() its measured requests")


def listed(ids: Sequence[str]) -> str:
    """Ids, each on a line of its own."""
    return "".join(f"\n  {each}" for each in ids)
