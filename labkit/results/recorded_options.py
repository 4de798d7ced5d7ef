"""What the options (parameters) of a stored run mean: their values, and whether they shape its load.

Each option's role is declared with the option, in `param`. Code that reads runs must not import those declarations, so
`make generated` copies the roles to recorded_options.json.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypedDict

from labkit._internal.names import INSERT, SEARCH_USERS
from labkit.results.schema import LoadBlock, Scalar

if TYPE_CHECKING:
    from labkit.results.store import Run

ROLES_FILE = Path(__file__).with_suffix(".json")

LoadKind = Literal["built-in reads", "built-in searches", "fixed rates", "several nodes"]


class OptionRole(TypedDict, total=False):
    """The role of an option in stored runs."""

    shapes_load: bool
    """Whether repetitions must have equal values; true by default.

    It is false for a duration, a seed, an option of labkit's own measuring, and one that only selects the result rows.
    """
    used_by: LoadKind
    """The only loads that use the option; by default, all do."""
    unrecorded: Scalar
    """The value that applied in a run which did not record the option; by default, the option's default."""


@functools.cache
def _read_roles() -> dict[str, dict[str, OptionRole]]:
    roles: dict[str, dict[str, OptionRole]] = json.loads(ROLES_FILE.read_text(encoding="utf-8"))
    return roles


def get_roles(experiment: str) -> Mapping[str, OptionRole]:
    """Return the role of each declared option. An import and a recording declare none."""
    return _read_roles().get(experiment, {})


def shapes_load(experiment: str, name: str) -> bool:
    """Return whether repetitions must agree in an option. They must in an unknown one, as of a newer labkit."""
    roles = get_roles(experiment)
    return bool(roles) and roles.get(name, {}).get("shapes_load", True)


def read_options(run: Run) -> dict[str, Scalar]:
    """Return a run's options. One that the run did not record has the default of the run's time."""
    roles = get_roles(run.experiment)
    return run.parameters | {name: role["unrecorded"] for name, role in roles.items() if name not in run.parameters}


def read_used_options(run: Run, workload: str | None = None) -> dict[str, Scalar]:
    """Return the options that one workload of a run uses, or that any does if `workload` is None."""
    roles, kinds = get_roles(run.experiment), _list_load_kinds(run, workload)
    unused = {name for name, role in roles.items() if "used_by" in role and role["used_by"] not in kinds}
    return {name: value for name, value in read_options(run).items() if name not in unused}


def _list_load_kinds(run: Run, workload: str | None) -> set[LoadKind]:
    blocks = [block for block in run.blocks if isinstance(block, LoadBlock)]
    workloads = {block.workload for block in blocks} if workload is None else {workload}
    has_own_requests = bool(run.record.scripts) or "url" in run.parameters
    builtin_reads = set() if has_own_requests else workloads - {INSERT}
    applies: dict[LoadKind, bool] = {
        "built-in reads": bool(builtin_reads),
        "built-in searches": any(name.startswith(SEARCH_USERS) for name in builtin_reads),
        "fixed rates": bool(run.parameters.get("rate")),
        "several nodes": any(len(block.connections) > 1 for block in blocks),
    }
    return {kind for kind in applies if applies[kind]}
