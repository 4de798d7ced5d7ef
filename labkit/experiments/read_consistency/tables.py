"""Formatted tables for the report of a read-consistency run."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pandas as pd

from labkit._internal import names
from labkit._internal.number_formatting import (
    UNKNOWN,
    format_count,
    format_number,
    format_percent,
    format_ratio_interval,
    format_value_interval,
)
from labkit.analysis.formatting import TextTable, build_placeholder_table
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.experiments.read_consistency.anomaly_examples import AnomalyExample, find_worst_example
from labkit.experiments.read_consistency.guarantees import ANOMALIES, ANOMALY_LABELS, is_anomaly_allowed_after_fallback
from labkit.experiments.read_consistency.policy_stats import (
    compute_anomaly_rates,
    compute_policy_costs,
    longest_stalls_per_block,
    select_first_scenario_rows,
    stale_first_read_rates,
    staleness_per_policy,
)
from labkit.results.store import Run

NONE_LABEL = "none"
_LEVEL_COLUMN = "synchronous_commit"


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate each read policy's cost and anomaly rates in the run's first scenario (usually no fault)."""

    def format_policy(row: Any, rate_by_anomaly: dict[str, Any]) -> dict[str, str]:
        return {
            "reads/s": format_number(row.reads_per_s),
            "read p99, ms": format_number(row.read_p99_ms),
            "commit p50, ms": format_number(row.commit_p50_ms),
            "reads on the primary": format_percent(row.on_primary),
            **{ANOMALY_LABELS[anomaly]: _format_verdict(rate_by_anomaly[anomaly]) for anomaly in ANOMALIES},
        }

    return _build_table_by_policy(run, format_policy, only_scenario=str(compute_policy_costs(run)["scenario"].iloc[0]))


def tabulate_policy_costs(run: Run) -> pd.DataFrame:
    """Tabulate each policy's throughput and latency, with 95 % confidence intervals over rounds."""

    def format_policy(row: Any, _: dict[str, Any]) -> dict[str, str]:
        return {
            "reads/s": _format_with_interval(row, "reads_per_s"),
            "times the primary alone": _format_with_interval(row, "ratio"),
            "read p50, ms": _format_with_interval(row, "read_p50_ms"),
            "read p99, ms": _format_with_interval(row, "read_p99_ms"),
            "commits/s": _format_with_interval(row, "commits_per_s"),
            "commit p50, ms": _format_with_interval(row, "commit_p50_ms"),
            "commit p99, ms": _format_with_interval(row, "commit_p99_ms"),
            "write and read back p50, ms": _format_with_interval(row, "write_read_p50_ms"),
            "rounds": str(row.rounds),
        }

    return _build_table_by_policy(run, format_policy)


def tabulate_anomaly_rates(run: Run) -> pd.DataFrame:
    """Tabulate each anomaly's rate with its 95 % confidence interval, or an upper bound if it never occurred."""
    return _build_table_by_policy(
        run,
        lambda _, rate_by_anomaly: {
            ANOMALY_LABELS[anomaly]: _format_verdict_with_interval(rate_by_anomaly[anomaly]) for anomaly in ANOMALIES
        },
    )


def stale_reads_by_commit_level(run: Run) -> pd.DataFrame:
    """Tabulate, per synchronous_commit level, how soon the first read followed a write and how often it was stale."""
    rows = {
        (row.scenario, row.policy, row.level): {
            "first reads": format_count(row.reads),
            "pause before them, ms": format_number(row.pause_ms),
            "missed the write": _format_rate(row, row.missed, row.reads) if row.missed else NONE_LABEL,
        }
        for row in iter_rows(stale_first_read_rates(run))
    }
    if not rows:
        return build_placeholder_table("first reads", "not counted in this run")
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_staleness(run: Run) -> pd.DataFrame:
    """Tabulate how stale the reads were in every scenario, in versions and in milliseconds."""
    levels = {(row.scenario, row.policy): row.levels for row in iter_rows(compute_anomaly_rates(run))}
    rows = {
        (row.scenario, row.policy): {
            _LEVEL_COLUMN: levels[row.scenario, row.policy],
            "stale reads": format_percent(row.share) if row.share else NONE_LABEL,
            "versions behind, median": format_count(row.versions_p50),
            "versions behind, p99": format_count(row.versions_p99),
            "ms behind, median": format_number(row.ms_p50),
            "ms behind, p99": format_number(row.ms_p99),
            "ms behind, longest": format_number(row.ms_worst),
        }
        for row in iter_rows(staleness_per_policy(run))
    }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_guarantee_violations(run: Run) -> pd.DataFrame:
    """Tabulate the anomalies that each policy should rule out, beside those that occurred."""

    def format_policy(_: Any, rate_by_anomaly: dict[str, Any]) -> dict[str, str]:
        ruled_out = [row for row in rate_by_anomaly.values() if row.ruled_out]
        return {
            "rules out": _format_list(row.anomaly for row in ruled_out),
            "seen anyway": _format_list(row.anomaly for row in ruled_out if row.verdict == "seen"),
            "too few operations to tell": _format_list(row.anomaly for row in ruled_out if row.verdict == "unknown"),
            "seen, and not ruled out": _format_list(
                row.anomaly for row in rate_by_anomaly.values() if row.verdict == "seen" and not row.ruled_out
            ),
        }

    return _build_table_by_policy(run, format_policy)


@dataclass(frozen=True)
class AnomalyPrediction:
    """The user's prediction for one anomaly (an `expect_…` parameter), next to what the run found.

    Predicting the anomaly for a policy that permits it is never a mistake, even if it did not occur in this run.
    """

    anomaly_label: str
    policies: Sequence[str]
    """All policies of the run."""
    expected: frozenset[str]
    """Policies for which the user predicted the anomaly."""
    found: frozenset[str]
    """Policies under which the anomaly occurred."""
    unknown: frozenset[str]
    """Policies that ran too few operations to tell whether the anomaly occurs."""
    ruled_out: frozenset[str]
    """Policies that guarantee that the anomaly cannot occur."""

    @property
    def is_conclusive(self) -> bool:
        """Whether at least one policy ran enough operations to tell if the anomaly occurs."""
        return len(self.unknown) < len(self.policies)

    @property
    def policies_with_unpredicted_anomaly(self) -> frozenset[str]:
        """The policies under which the anomaly occurred but was not predicted."""
        return self.found - self.expected

    @property
    def policies_with_false_prediction(self) -> frozenset[str]:
        """The policies for which the user predicted the anomaly, although they rule it out and it did not occur."""
        return (self.expected & self.ruled_out) - self.found


def list_anomaly_predictions(run: Run) -> list[AnomalyPrediction]:
    """Return an `AnomalyPrediction` for each anomaly in the first scenario.

    The result is empty if no `expect_…` parameter names a policy.
    """
    if not any(run.parameters.get(names.anomaly_prediction_parameter_name(anomaly)) for anomaly in ANOMALIES):
        return []
    rates = select_first_scenario_rows(compute_anomaly_rates(run))
    result = []
    for anomaly in ANOMALIES:
        group = rates[rates["anomaly"] == anomaly]
        predicted = str(run.parameters.get(names.anomaly_prediction_parameter_name(anomaly), ""))
        policies = list(group["policy"])
        expected = frozenset(word.strip() for word in predicted.split(",")) & set(policies)
        found, unknown = (frozenset(group["policy"][group["verdict"] == verdict]) for verdict in ("seen", "unknown"))
        ruled_out = frozenset(
            p for p in group["policy"][group["ruled_out"]] if not is_anomaly_allowed_after_fallback(p, anomaly)
        )
        result.append(AnomalyPrediction(ANOMALY_LABELS[anomaly], policies, expected, found, unknown, ruled_out))
    return result


def tabulate_predictions(run: Run) -> pd.DataFrame:
    """Tabulate the user's predictions beside the anomalies that occurred."""
    rows = {}
    for prediction in list_anomaly_predictions(run):
        columns = {
            "you expected it with": prediction.expected,
            "it was seen with": prediction.found,
            "unknown for": prediction.unknown,
            "you left out": prediction.policies_with_unpredicted_anomaly,
            "you named, but it rules that out": prediction.policies_with_false_prediction,
        }
        rows[prediction.anomaly_label] = {
            title: _format_list(policy for policy in prediction.policies if policy in policies)
            for title, policies in columns.items()
        }
    if not rows:
        rows = {"no guess": {"you expected it with": "no expect_… parameter was set for this run"}}
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_longest_stalls(run: Run) -> pd.DataFrame:
    """Tabulate the longest time without a commit, and without a session's read, during each fault."""
    rows = {
        (scenario, policy): {
            "cause": str(group["cause"].iloc[0]),
            "lasted, s": format_number(group["disturbed_s"].max()),
            "no commit for, s": _format_longest_stall(group["commits_s"]),
            "no session read for, s": _format_longest_stall(group["reads_s"]),
        }
        for (scenario, policy), group in longest_stalls_per_block(run).groupby(["scenario", "policy"], sort=False)
    }
    placeholder = {"steady": {"cause": "no fault was injected"}}
    return TextTable(pd.DataFrame.from_dict(rows or placeholder, orient="index"))


def _format_longest_stall(stalls_s: pd.Series[float]) -> str:
    return format_number(stalls_s.max()) if stalls_s.any() else NONE_LABEL


def tabulate_anomaly_examples(run: Run) -> pd.DataFrame:
    """Tabulate the operations of the worst example of each anomaly that occurred."""
    tables = {
        ANOMALY_LABELS[anomaly]: anomaly_example_operations(example)
        for anomaly in ANOMALIES
        if (example := find_worst_example(run, anomaly))
    }
    return TextTable(pd.concat(tables).droplevel(1)) if tables else anomaly_example_operations(None)


def anomaly_example_operations(example: AnomalyExample | None) -> pd.DataFrame:
    """Tabulate an example's operations in time order, with their session, their node and the commits that they saw."""
    if example is None:
        return TextTable(pd.DataFrame({"who": ["this anomaly was not seen"]}))
    origin_ns = min(operation.start_ns for operation in example.operations)
    rows = [
        {
            "who": operation.who,
            "did": operation.did,
            "node": operation.node,
            "register: version": ", ".join(
                f"{register}: {version}" for register, version in operation.versions.items()
            ),
            "saw": ", ".join(
                f"{commit} {'yes' if is_visible else 'no'}"
                for commit, is_visible in example.get_visibility_by_commit(operation).items()
            )
            if operation.did == "read"
            else f"commit {', '.join(example.get_visibility_by_commit(operation))}",
            "from, ms": f"{(operation.start_ns - origin_ns) / 1e6:.2f}",
            "to, ms": f"{(operation.end_ns - origin_ns) / 1e6:.2f}",
        }
        for operation in example.operations
    ]
    return TextTable(pd.DataFrame(rows))


def _build_table_by_policy(
    run: Run, format_row: Callable[[Any, dict[str, Any]], dict[str, str]], only_scenario: str | None = None
) -> pd.DataFrame:
    """Build a table with one row per policy, or per scenario and policy if it covers several scenarios.

    `format_row` returns the columns of one table row. It receives the policy's row of `compute_policy_costs`, and a
    dict from each anomaly to the policy's row of `compute_anomaly_rates`.
    """
    rates, rows = compute_anomaly_rates(run), {}
    has_several_scenarios = only_scenario is None and rates["scenario"].nunique() > 1
    for row in iter_rows(compute_policy_costs(run)):
        if only_scenario in (None, row.scenario):
            policy_rates = rates[(rates["scenario"] == row.scenario) & (rates["policy"] == row.policy)]
            rate_by_anomaly = {rate.anomaly: rate for rate in iter_rows(policy_rates)}
            level = {_LEVEL_COLUMN: policy_rates["levels"].iloc[0]}
            key = (row.scenario, row.policy) if has_several_scenarios else row.policy
            rows[key] = level | format_row(row, rate_by_anomaly)
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def _format_verdict(row: Any) -> str:
    if row.verdict == "seen":
        return format_percent(row.share)
    return NONE_LABEL if row.verdict == "absent" else UNKNOWN


def _format_verdict_with_interval(row: Any) -> str:
    if row.verdict == "seen":
        return _format_rate(row, row.count, row.chances)
    if not row.chances:
        return f"{UNKNOWN} (no operation could reveal this anomaly)"
    if row.verdict == "unknown":
        return f"unknown: none in {row.chances:,}, {row.more:,} more needed"
    return f"none in {row.chances:,} (below {format_percent(row.high, math.ceil)})"


def _format_rate(row: Any, occurrences: int, total: int) -> str:
    """Format a rate as `1.9 % (1.3 … 2.8 %)`, or as `2 in 90,000 (below 0.02 %)` if its lower limit is near zero."""
    if math.isnan(row.low):
        return format_percent(row.share)
    limits = format_value_interval(100 * row.low, 100 * row.high)
    if limits.startswith("below"):
        return f"{occurrences:,} in {total:,} ({limits} %)"
    # The limits of a narrow CI have three significant digits. Give the rate the same precision.
    is_narrow = row.high - row.low <= row.high / 10
    return f"{format_number(100 * row.share, 3 if is_narrow else 2)} % ({limits} %)"


def _format_with_interval(row: Any, name: str) -> str:
    format_limits = format_ratio_interval if name == "ratio" else format_value_interval
    limits = format_limits(getattr(row, f"{name}_low"), getattr(row, f"{name}_high"))
    return format_number(getattr(row, name)) + (f" ({limits})" if limits != UNKNOWN else "")


def _format_list(items: Any) -> str:
    return ", ".join(ANOMALY_LABELS.get(word, word) for word in items) or NONE_LABEL
