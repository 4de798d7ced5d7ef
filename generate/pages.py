"""The tables and lists in pages of the manual and in the texts of notebooks."""

from __future__ import annotations

import re
from pathlib import Path

from generate import experiment_tables
from generate.declared import experiments, lessons, presets
from generate.markdown import listed, table
from generate.marks import Texts, filled
from labkit.experiments.load_parameters import WorkloadOrScriptParameters
from labkit.loadgen.routing.balancers.supported import BALANCERS
from labkit.results import schema


def written(page: Path) -> str:
    """A page as it must be. The number of lessons stands in a block of code, where a mark would be seen."""
    text = filled(page.read_text(encoding="utf-8"), TEXTS)
    return re.sub(r"# \d+ lessons\b", f"# {len(lessons())} lessons", text)


_A_BLOCK_IS = {
    schema.LoadBlock: "one period of load",
    schema.RouteBlock: "one period of load on one route",
    schema.TrialBlock: "one failover trial",
    schema.ManagedFailoverBlock: "one fault trial on a cluster with an HA manager",
    schema.ConsistencyBlock: "one period of reads and writes, with one read policy and one scenario",
    schema.QuorumCommitBlock: "one period of writes, with one replication mode and commit level",
    schema.StreamingReplicationBlock: "all commits at one synchronous_commit level (events.jsonl has their times)",
    schema.PromotionAttemptBlock: "one attempt to promote a replica",
}


def _blocks() -> str:
    kinds = dict.fromkeys(each.blocks for each in experiments())
    rows = [
        (", ".join(each.name for each in experiments() if each.blocks is kind), _A_BLOCK_IS[kind]) for kind in kinds
    ]
    return table(("experiment", "a block is"), rows)


def _samples() -> str:
    commands = [f"make sample NAME={name}" for each in experiments() for name in presets(each, "sample")]
    return "\n".join(["```sh", *commands, "```"])


def _with_own_queries() -> str:
    return listed(
        [f"`{each.name}`" for each in experiments() if issubclass(each.parameters, WorkloadOrScriptParameters)]
    )


def _balancers() -> str:
    rows = [
        (
            each.title,
            f"`{each.name}`",
            f"`{each.package}` ({'Python' if each.in_package else 'Debian'})",
            ".".join(map(str, each.oldest)),
            ", ".join(f"`{mode}`" for mode in each.modes),
        )
        for each in BALANCERS.values()
    ]
    return table(("balancer", "name", "package", "oldest version", "modes (default first)"), rows)


TEXTS: Texts = {
    **experiment_tables.TEXTS,
    "balancers": _balancers,
    "any balancer": lambda: listed([each.title for each in BALANCERS.values()], "or"),
    "blocks": _blocks,
    "samples": _samples,
    "experiments on own queries": _with_own_queries,
}
