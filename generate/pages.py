"""The tables and lists in pages of the manual and in the texts of notebooks."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from generate.declared import experiments, lessons, presets
from generate.marks import Texts, filled
from labkit.experiments.load_parameters import WorkloadOrScriptParameters
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.loadgen.routing.balancers.supported import BALANCERS
from labkit.results import schema


def written(page: Path) -> str:
    """A page as it must be. The number of lessons stands in a block of code, where a mark would be seen."""
    text = filled(page.read_text(encoding="utf-8"), TEXTS)
    return re.sub(r"# \d+ lessons\b", f"# {len(lessons())} lessons", text)


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """A table in Markdown."""
    first, *others = (f"| {' | '.join(map(str, row))} |" for row in (head, *rows))
    return "\n".join([first, "|" + "---|" * len(head), *others])


def listed(words: Sequence[str], last: str = "and") -> str:
    """`a, b and c`."""
    return f"{', '.join(words[:-1])} {last} {words[-1]}" if len(words) > 1 else words[0]


def _parameters() -> str:
    rows = [
        (f"`{row['name']}`", "" if row["default"] == "" else f"`{row['default']}`", row["range"], row["meaning"])
        for row in ReadScaling.table()
    ]
    return table(("name", "default", "range", "meaning"), rows)


_A_BLOCK_IS = {
    schema.LoadBlock: "a load",
    schema.RouteBlock: "a load on one route",
    schema.TrialBlock: "a trial",
    schema.ManagedFailoverBlock: "a trial of a managed cluster",
    schema.ConsistencyBlock: "sessions under one read policy in one scenario",
    schema.QuorumCommitBlock: "the cost of one mode and level",
    schema.StreamingReplicationBlock: "the commits of one level; what was seen of them stands in the events",
    schema.PromotionAttemptBlock: "an attempt",
}


def _blocks() -> str:
    kinds = dict.fromkeys(each.blocks for each in experiments())
    rows = [
        (", ".join(each.name for each in experiments() if each.blocks is kind), _A_BLOCK_IS[kind]) for kind in kinds
    ]
    return table(("experiment", "a block is"), rows)


def _samples() -> str:
    return "\n".join(f"    make sample NAME={name}" for each in experiments() for name in presets(each, "sample"))


def _with_own_queries() -> str:
    return listed(
        [f"`{each.name}`" for each in experiments() if issubclass(each.parameters, WorkloadOrScriptParameters)]
    )


def _balancers() -> str:
    rows = [
        (
            each.title,
            f"`{each.name}`",
            f"`{each.package}` of {'Python' if each.in_package else 'Debian'}",
            ".".join(map(str, each.oldest)),
            ", ".join(f"`{mode}`" for mode in each.modes),
        )
        for each in BALANCERS.values()
    ]
    return table(("balancer", "name", "package", "oldest version", "modes, the default first"), rows)


TEXTS: Texts = {
    "balancers": _balancers,
    "any balancer": lambda: listed([each.title for each in BALANCERS.values()], "or"),
    "parameters of read-scaling": _parameters,
    "blocks": _blocks,
    "samples": _samples,
    "experiments on own queries": _with_own_queries,
}
