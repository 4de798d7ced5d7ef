"""Result tables of a read-scaling run: the standard read-load tables, and the EXPLAIN results for scripts."""

import functools

import pandas as pd

from labkit.analysis import frames
from labkit.analysis.formatting import NotebookOnlyPlaceholder, TextTable, build_placeholder_table
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.summaries.explain_diagnosis import list_scan_types
from labkit.experiments.read_scaling import slowdown_causes
from labkit.experiments.read_scaling.slowdown_causes import (
    diagnose_explained_statements as diagnose_explained_statements,
)
from labkit.results.schema.events import ExplainSkipped
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
tabulate_results = functools.partial(tables.headline, compact=True)
tabulate_differences = compare.arms
find_validity_problems = frames.validity


def tabulate_slowdown_causes(run: Run) -> pd.DataFrame:
    """Tabulate why a replica is slower or faster: a row for each statement and for each server-wide cause."""
    rows = []
    for explanation in diagnose_explained_statements(run):
        stats_by_role = {"primary": explanation.measured.primary, "replica": explanation.measured.replica}
        plans = (
            f"On the {role}: {list_scan_types(stats)}, {stats.hit:,} pages hit, {stats.read:,} read."
            for role, stats in stats_by_role.items()
        )
        causes = ", ".join((explanation.cause, *explanation.also))
        rows.append((explanation.measured.statement, causes, f"{explanation} {' '.join(plans)}"))
    for item in run._events_of(ExplainSkipped):
        cause = "replay conflicts" if item.is_conflict else "cannot tell"
        rows.append((item.statement or "statements", cause, slowdown_causes.describe_missing_explain(item)))
    rows += [
        ("servers", item.cause, item.evidence)
        for item in (*slowdown_causes.find_replay_conflicts(run), *slowdown_causes.find_server_wide_causes(run))
    ]
    if not rows:
        return NotebookOnlyPlaceholder(
            build_placeholder_table("EXPLAIN", "not recorded: EXPLAIN runs only for your own queries")
        )
    return TextTable([row[1:] for row in rows], index=[row[0] for row in rows], columns=["cause", "evidence"])
