"""The generated tables and lists in the manual and in the notebooks' Markdown cells."""

import re
from pathlib import Path

from generate import api_page, experiment_tables
from generate.declarations import list_lessons, load_experiments
from generate.markdown import format_table, join_words
from generate.regions import Renderers, fill_regions
from labkit.analysis.metric_definitions import PLOT_METRICS
from labkit.kit.parameters.load_parameters import WorkloadOrScriptParameters
from labkit.loadgen.routing.balancers.supported import BALANCERS
from labkit.results import schema


def render_page(page: Path) -> str:
    """Return a page with its generated regions up to date.

    The lesson count is replaced by pattern, because it is in a code block, where a region marker would be visible.
    """
    text = fill_regions(page.read_text(encoding="utf-8"), RENDERERS)
    return re.sub(r"# \d+ lessons\b", f"# {len(list_lessons())} lessons", text)


_BLOCK_DESCRIPTIONS = {
    schema.LoadBlock: "one period of load",
    schema.RouteBlock: "one period of load on one route",
    schema.BuiltinFailoverBlock: "one failover trial",
    schema.ManagedFailoverBlock: "one fault trial on a cluster with an HA manager",
    schema.ConsistencyBlock: "one period of reads and writes, with one read policy and one scenario",
    schema.QuorumCommitBlock: "one period of writes, with one replication mode and commit level",
    schema.StreamingReplicationBlock: "all commits at one synchronous_commit level (latencies are in events.jsonl)",
    schema.PromotionAttemptBlock: "one attempt to promote a replica",
}


def _tabulate_block_types() -> str:
    block_types = dict.fromkeys(experiment.blocks for experiment in load_experiments())
    rows = [
        (
            ", ".join(experiment.name for experiment in load_experiments() if experiment.blocks is block_type),
            _BLOCK_DESCRIPTIONS[block_type],
        )
        for block_type in block_types
    ]
    return format_table(("experiment", "a block is"), rows)


def _list_experiments_with_custom_queries() -> str:
    return join_words(
        [
            f"`{experiment.name}`"
            for experiment in load_experiments()
            if issubclass(experiment.parameters, WorkloadOrScriptParameters)
        ]
    )


def _tabulate_balancers() -> str:
    rows = [
        (
            balancer.title,
            f"`{balancer.name}`",
            f"`{balancer.package}` ({'Python' if balancer.in_package else 'Debian'})",
            ".".join(map(str, balancer.min_version)),
            ", ".join(f"`{mode}`" for mode in balancer.modes),
        )
        for balancer in BALANCERS.values()
    ]
    return format_table(("balancer", "name", "package", "oldest version", "modes (default first)"), rows)


def _tabulate_metrics() -> str:
    all_providers = {provider for metric in PLOT_METRICS.values() for provider in metric.providers}
    rows = [
        (
            f"`{key}`",
            ", ".join(filter(None, (metric.title, metric.unit))),
            ", ".join(f"`{column}`" for column in metric.columns),
            f"`{metric.wide}`" if metric.wide else "",
            "all" if set(metric.providers) == all_providers else ", ".join(metric.providers),
        )
        for key, metric in PLOT_METRICS.items()
    ]
    return format_table(("name", "shows", "source", "column of `run.resources()`", "providers"), rows)


RENDERERS: Renderers = {
    **experiment_tables.RENDERERS,
    "API reference": api_page.render_reference,
    "balancers": _tabulate_balancers,
    "any balancer": lambda: join_words([balancer.title for balancer in BALANCERS.values()], "or"),
    "metrics": _tabulate_metrics,
    "blocks": _tabulate_block_types,
    "experiments on own queries": _list_experiments_with_custom_queries,
}
