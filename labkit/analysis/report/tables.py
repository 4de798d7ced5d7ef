"""Result tables for display: DataFrames of text, with rounded numbers and units in the labels.

pandas escapes the cells when it renders a DataFrame as HTML, so text that came from a server is safe in them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.names import shorten_arm_name
from labkit._internal.number_formatting import (
    MIB,
    UNKNOWN,
    format_count,
    format_gib,
    format_number,
    format_percent,
    format_percent_interval,
    format_quantity,
    format_relative_change,
)
from labkit.analysis import frames
from labkit.analysis.formatting import (
    NotebookOnlyPlaceholder,
    TextTable,
    arm_label,
    build_placeholder_table,
)
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.frames.utilisation_and_validity import MAX_DEVIATION_PERCENT
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.bottleneck import BOTTLENECK_DESCRIPTIONS, interventions, tabulate_larger_pool_effects
from labkit.analysis.statistics.bottleneck import UNKNOWN as UNKNOWN_LIMIT
from labkit.analysis.statistics.bottleneck import bottleneck as find_bottleneck
from labkit.analysis.statistics.compare import RunGroup
from labkit.analysis.summaries.run_conditions import describe_virtual_machine
from labkit.results.checkers import completeness, server_settings
from labkit.results.schema import Host
from labkit.results.store import Run

FIGURES = {
    "requests": "requests",
    "requests_per_s": "requests/s",
    "mean_ms": "mean, ms",
    "p50_ms": "p50, ms",
    "p90_ms": "p90, ms",
    "p95_ms": "p95, ms",
    "p99_ms": "p99, ms",
    "max_ms": "max, ms",
    "errors": "errors",
}
"""Column name -> label, for the metrics that every load test has."""
_OPEN_LOOP_FIGURES = {
    "offered_per_s": "asked for/s",
    "dropped": "dropped",
    "service_p50_ms": "service p50, ms",
    "service_p99_ms": "service p99, ms",
}
_COUNTS = ("requests", "errors", "dropped")


def _choose_formatter(figure: str) -> Callable[[float], str]:
    """Return the function that formats a column of `FIGURES`. A count keeps all its digits."""
    return format_count if figure in _COUNTS else format_number


def figures(frame: pd.DataFrame, *names: str) -> dict[str, pd.Series[str]]:
    """Format the named columns of `frame` as text. Return them by their headings, such as "p99, ms" for `p99_ms`."""
    return {(FIGURES | _OPEN_LOOP_FIGURES)[name]: frame[name].map(_choose_formatter(name)) for name in names}


def by_arm(frame: pd.DataFrame, columns: Mapping[str, Any], *more: str) -> pd.DataFrame:
    """Build a table from `columns` (header -> values), with rows labelled by `frame`'s workload and arm.

    `more` names further columns of `frame` to add to the row labels.
    """
    names = [frame["workload"], frame["arm"].map(arm_label), *(frame[name] for name in more)]
    return pd.DataFrame(columns).set_index(names).rename_axis([None] * len(names))


def headline(run: Run, arms: Collection[str] = (), *, compact: bool = False) -> pd.DataFrame:
    """Tabulate every metric of every arm, and the differences between arms with their 95 % confidence intervals.

    There is a row per workload and metric. The columns are:

    - One column per arm, computed from all of the arm's requests.
    - `typical round`: the two figures that were compared. They are those in the arms' columns, unless throughput was
      compared in separate turns or an arm lacks a round. With `compact`, they appear only then, as `compared`.
    - `paired difference` and `95 % interval`: the relative change between the compared figures.
    - `original: …`: the reference report's figures (see `frames.reference`), which have no confidence interval.

    If several pairs of arms are compared, each pair gets a single column with its difference and interval.

    An open-loop workload adds the offered rate, the dropped requests and the service time (latency without queueing).
    `arms` limits the table to these arms and the comparisons among them.
    """
    labels = FIGURES | (_OPEN_LOOP_FIGURES if frames.is_open(run) else {})
    measured, reference = _filter_arms(frames.headline(run), arms), frames.reference(run)
    shown_arms, compared = set(measured["arm"]), compare.arms(run)
    compared = compared[compared["arm"].isin(shown_arms) & compared["against"].isin(shown_arms)]
    is_only_comparison = sum({pair.arm, pair.against} <= shown_arms for pair in compare.comparisons(run)) == 1
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for workload in dict.fromkeys(measured["workload"]):
        by_arm_name = measured[measured["workload"] == workload].set_index("arm")
        original = reference[reference["workload"] == workload].set_index("arm")
        for figure, label in labels.items():
            format_figure = _choose_formatter(figure)
            row = {arm_label(arm): format_figure(value) for arm, value in by_arm_name[figure].items()}
            for comparison in iter_rows(filter_rows(compared, workload=workload, metric=figure)):
                shown = [row[arm_label(arm)] for arm in (comparison.against, comparison.arm)]
                row |= _format_difference_cells(comparison, shown if compact else [], alone=is_only_comparison)
            if figure in original:
                for arm, value in original[figure].items():
                    row[f"original: {arm_label(arm)}"] = format_figure(value)
            if figure in compare.METRICS and set(compare.ARMS) <= set(original.index):
                change = _relative_change(*(original[figure][arm] for arm in compare.ARMS))
                row["original: difference"] = format_relative_change(change)
            rows[workload, label] = row
    table = pd.DataFrame.from_dict(rows, orient="index").fillna("")
    if "compared" in table and not table["compared"].any():
        table = table.drop(columns="compared")
    if not compact:
        table = table.rename(columns={"compared": "typical round"})
    original_last = sorted(table.columns, key=lambda name: str(name).startswith("original"))
    return FullTextFrame(table[original_last].rename_axis(columns="arms: all requests"))


def _filter_arms(frame: pd.DataFrame, arms: Collection[str]) -> pd.DataFrame:
    """Return the rows of the given arms, with or without `round-robin` in their names; all rows if `arms` is empty."""
    return frame[frame["arm"].map(shorten_arm_name).isin(set(map(shorten_arm_name, arms)))] if arms else frame


def original_differences(run: Run | None = None) -> pd.DataFrame:
    """Return how replicas changed each metric in the report that labkit reproduces, read by `frames.reference(run)`.

    Columns: workload, arm, metric, and relative (the change as a fraction).
    """
    reference = frames.reference(run).set_index(["workload", "arm"])
    baseline, other = compare.ARMS
    rows = [
        {"workload": workload, "arm": other, "metric": metric}
        | {"relative": _relative_change(reference[metric][workload, baseline], reference[metric][workload, other])}
        for workload in dict.fromkeys(reference.index.get_level_values("workload"))
        for metric in compare.METRICS
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "metric", "relative"])


def _relative_change(before: float, after: float) -> float:
    return after / before - 1 if before else float("nan")


def _format_difference_cells(comparison: Any, shown: list[str], *, alone: bool) -> dict[str, str]:
    """Return header -> cell for one pair of arms: three cells if no other pair is compared, else one combined cell.

    The compared figures are omitted if they equal `shown`.
    """
    change = format_relative_change(comparison.relative)
    limits = format_percent_interval(comparison.relative_low, comparison.relative_high)
    figures = [format_number(comparison.baseline), format_number(comparison.other)]
    compared = "" if figures == shown or comparison.metric == "errors" else " → ".join(figures)
    if alone:
        return {"compared": compared, "paired difference": change, "95 % interval": limits}
    header = f"{arm_label(comparison.arm)} against {arm_label(comparison.against)} (95 % interval)"
    return {header: ": ".join(filter(None, (compared, change if limits == UNKNOWN else f"{change} ({limits})")))}


def turns(run: Run) -> pd.DataFrame:
    """Tabulate the turns, the short time slices in which the arms alternated, with each arm's throughput in them."""
    rows = {
        (result.workload, arm_label(name)): {
            "nodes": ", ".join(arm.nodes),
            "connections": str(arm.connections),
            "turn, ms": format_number(1000 * result.turn_s),
            "measured, s": format_number(sum(arm.seconds)),
            "requests/s in turns": format_number(arm.rate),
            "errors": format_count(arm.errors),
        }
        for result in run.record.interleaved
        for name, arm in result.arms.items()
    }
    if not rows:
        return NotebookOnlyPlaceholder(build_placeholder_table("turns", "the arms were not interleaved"))
    return FullTextFrame(pd.DataFrame.from_dict(rows, orient="index"))


def comparisons(run: Run) -> pd.DataFrame:
    """List the pairs of arms that are compared and how they differ, or a placeholder if there are none."""
    pairs = compare.comparisons(run)
    if not pairs:
        return build_placeholder_table("comparisons", "no arms are compared")
    rows = {
        (arm_label(pair.arm), arm_label(pair.against)): {"what differs": pair.differences_text or "nothing"}
        for pair in pairs
    }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index").rename_axis(["arm", "against"]))


@compare.accept_single_runs
def two_runs(a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """Tabulate the baseline runs A and the candidate runs B, by workload, arm and metric.

    A and B are the geometric means of the runs' figures, and `difference` is their ratio, as in `compare.runs`. Counts
    are totals. The difference is a dash if A or B has fewer than three runs.
    """
    rows, names = {}, _name_baseline_and_candidate(a, b).values()
    for pair in compare.list_compared_pairs(a, b):
        changes = compare.compare_row_pair(pair)
        totals = [compute_request_stats([block for run in group for block in run]) for group in pair.data]
        for figure, label in FIGURES.items():
            format_figure = _choose_formatter(figure)
            row = {name: format_figure(float(stats[figure])) for name, stats in zip(names, totals, strict=True)}
            if figure == "errors":
                row |= dict.fromkeys(("difference", "95 % interval"), UNKNOWN)
            elif change := changes.get(figure):
                row = dict(zip(names, map(format_figure, (change.baseline, change.other)), strict=True))
                row["difference"] = format_relative_change(change.relative)
                row["95 % interval"] = format_percent_interval(change.relative_low, change.relative_high)
            rows[pair.workload, pair.format_arm_and_conditions(), label] = row
    return pd.DataFrame.from_dict(rows, orient="index").fillna("")


def parameters(a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """List the parameters that differ between A and B, one per row, or a placeholder if there are none."""
    differences = compare.parameters(a, b)
    if differences.empty:
        return build_placeholder_table("parameters that differ", "none")
    return TextTable(
        differences.set_index("parameter").rename_axis(None).rename(columns=_name_baseline_and_candidate(a, b))
    )


def _name_baseline_and_candidate(a: RunGroup, b: RunGroup) -> dict[str, str]:
    return {letter: name for letter, (name, _) in zip("AB", compare.pair_display_names_with_runs(a, b), strict=True)}


def bottleneck(run: Run) -> pd.DataFrame:
    """Tabulate how throughput changed (95 % CI) when one resource was varied, and which bottleneck this indicates.

    There is one row per workload and arm.
    """
    short_round_effects, larger_pools = interventions(run), tabulate_larger_pool_effects(run)
    columns = list(dict.fromkeys(short_round_effects["intervention"]))
    rows, limits = {}, find_bottleneck(run)
    for row in iter_rows(limits):
        effects = dict.fromkeys(columns, "not tried")
        for change in iter_rows(filter_rows(short_round_effects, workload=row.workload, arm=row.arm)):
            effects[change.intervention] = _format_change(change)
        if len(larger_pools):
            pool_changes = iter_rows(filter_rows(larger_pools, workload=row.workload, arm=row.arm))
            cells = [
                f"{format_number(change.before)} → {format_number(change.after)}: {_format_change(change)}"
                for change in pool_changes
            ]
            effects[_MORE_CONNECTIONS_COLUMN] = "; ".join(cells) or "not measured"
        effects |= {"limit": BOTTLENECK_DESCRIPTIONS[row.limit], "because": row.reason}
        rows[row.workload, arm_label(row.arm)] = effects
    was_tried = (
        run.parameters.get("interventions_s") != 0 or len(larger_pools) or (limits["limit"] != UNKNOWN_LIMIT).any()
    )
    return (TextTable if was_tried else NotebookOnlyPlaceholder)(pd.DataFrame.from_dict(rows, orient="index"))


_MORE_CONNECTIONS_COLUMN = "more connections, in the measured rounds"


def _format_change(change: Any) -> str:
    return f"{format_relative_change(change.relative)} ({format_percent_interval(change.low, change.high)})"


def utilisation(run: Run, arms: Collection[str] = ()) -> pd.DataFrame:
    """Tabulate CPU and connection pool usage by workload and arm, optionally only for `arms`.

    CPU is in cores of the machine that ran the experiment.
    """
    usage = _filter_arms(frames.utilisation(run), arms)
    parts = [name for name in _CPU_CONSUMERS if name in usage]
    servers = [name for name in usage.columns if name.endswith("_cores") and name not in _CPU_CONSUMERS]
    columns = {
        **{f"{name.removesuffix('_cores')}, cores": usage[name].round(2).map(format_number) for name in servers},
        **{f"{_CPU_CONSUMERS[name]}, cores": usage[name].round(2).map(format_number) for name in parts},
        "connections in use": usage["pool_busy"].map(format_percent),
        "wait, share of latency": usage["wait_share"].map(format_percent),
    }
    return by_arm(usage, columns)


_CPU_CONSUMERS = {
    "service_cores": "HTTP service",
    "generator_cores": "load generator",
    "lab_cores": "lab",
    "kernel_cores": "kernel threads",
    "others_cores": "other programs",
    "stolen_cores": "stolen",
    "idle_cores": "idle",
}


def littles_law(run: Run, arms: Collection[str] = ()) -> pd.DataFrame:
    """Check Little's law (users = throughput × mean latency) by workload and arm, optionally only for `arms`."""
    results = _filter_arms(frames.littles_law(run), arms)
    if results.empty:
        return NotebookOnlyPlaceholder(
            build_placeholder_table("users", "open-loop workload: there is no fixed number of users")
        )
    columns = {
        "users": results["vus"].map(format_count),
        "answers/s": results["answers_per_s"].map(format_number),
        "mean time, s": results["mean_s"].map(format_number),
        "answers/s × mean time": results["in_flight"].map(format_number),
        "deviation": (results["deviation_percent"] / 100).map(format_relative_change),
        f"within {MAX_DEVIATION_PERCENT:g} %": results["ok"].map({True: "yes", False: "no"}),
    }
    return by_arm(results, columns)


def errors(run: Run) -> pd.DataFrame:
    """Tabulate failed requests by SQLSTATE, or return a placeholder if there were none."""
    failures = frames.errors(run)
    if failures.empty:
        return NotebookOnlyPlaceholder(build_placeholder_table("errors", "none"))
    return TextTable(by_arm(failures, {name: failures[name] for name in ("sqlstate", "requests", "message")}))


def disk_space(run: Run) -> pd.DataFrame:
    """Tabulate each server's disk usage in MiB at the first and the last sample."""
    sizes = frames.disk_space(run)
    labels = {"data_directory_bytes": "data directory with pg_wal", "pg_wal_bytes": "pg_wal"}
    columns = {
        f"{labels[str(metric)]}, {moment}, MiB": rows.set_index("node")[moment].map(
            lambda size: format_number(size / MIB)
        )
        for metric, rows in sizes.groupby("metric")
        for moment in ("first", "last")
    }
    return pd.DataFrame(columns).rename_axis(None) if columns else build_placeholder_table("servers", "not measured")


_REPLICATION_COLUMNS = ("application_name", "state", "sync_state", "sent_lsn", "write_lsn", "flush_lsn", "replay_lsn")


def replication(run: Run) -> pd.DataFrame:
    """Tabulate the primary's `pg_stat_replication` before and after the load, one row per replica and moment."""
    rows = [
        {"when": when} | {name: getattr(row, name) for name in _REPLICATION_COLUMNS if name in row.model_fields_set}
        for when, recorded in (("before", run.record.replication), ("after", run.record.replication_after))
        for row in recorded
    ]
    return TextTable(pd.DataFrame(rows).astype(str).set_index("when") if rows else [])


def _describe_host(host: Host) -> str:
    memory = [format_gib(host.memory_bytes)] if host.memory_bytes else []
    return ", ".join([f"{format_quantity(host.cores, 'core')} ({host.cpu})", *memory, host.os])


def conditions(run: Run) -> pd.DataFrame:
    """Tabulate the machine, software versions, server settings and parameters of a run, one per row."""
    return TextTable({"value": pd.Series(_collect_run_conditions(run))})


def conditions_of(a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """Tabulate the machine, versions and parameters of the baseline (A) and candidate (B) runs, a column per run."""
    columns = {
        f"{group_name} {number}" if len(runs) > 1 else group_name: pd.Series(_collect_run_conditions(run))
        for group_name, runs in compare.pair_display_names_with_runs(a, b)
        for number, run in enumerate(runs, start=1)
    }
    facts = list(dict.fromkeys(name for column in columns.values() for name in column.index))
    return TextTable(columns, index=facts).fillna(UNKNOWN)


def _describe_checksums(run: Run) -> str:
    """Describe which of a run's files have checksums. Older runs have them only for their tables, or not at all."""
    if completeness.lacks_digests(run):
        return "none: the run was recorded before labkit stored checksums"
    files, record_files = format_quantity(len(run.record.digests or {}), "file"), ("events.jsonl", "run.json")
    checksums = zip(record_files, (run.record.events, run.record.seal), strict=True)
    if without_checksum := [name for name, checksum in checksums if checksum is None]:
        return f"of {files}; none of {', '.join(without_checksum)}"
    return f"of {files}, {' and '.join(record_files)}"


def _describe_backends(run: Run) -> dict[str, str]:
    backends = run.record.arm_backends.items()
    return {f"backend of {arm}": f"{each.name} at {each.url}" if each.name else each.url for arm, each in backends}


def _describe_parameters(run: Run) -> dict[str, object]:
    parameters: dict[str, object] = {name: value for name, value in run.parameters.items() if name != "run_id"}
    if "on" in parameters:
        parameters["on"] = shorten_arm_name(str(parameters["on"]))
    return parameters


def _collect_run_conditions(run: Run) -> dict[str, str]:
    record = run.record
    host, git, version = record.host, record.git, record.versions.get("labkit")
    servers = ", ".join(f"{node.name} ({node.role})" if node.role else node.name for node in record.nodes)
    facts: dict[str, object] = {
        "run": run.id,
        "status": run.state,
        "when": record.epoch.utc,
        "host": host and _describe_host(host),
        **describe_virtual_machine(host),
        "PostgreSQL": record.postgresql and record.postgresql.version,
        "labkit": f"{version}, commit {git.commit[:10]}{' + changes' if git.dirty else ''}" if git else version,
        "servers": f"{servers}, {record.provider}",
        **_describe_backends(run),
        "checksums": _describe_checksums(run),
        "sampling cost": record.sampler and f"{format_number(100 * record.sampler.cost_fraction)} % of a core",
    }
    if host and host.engine_cores:
        facts["load average and host CPU"] = (
            f"of Docker's virtual machine ({format_quantity(host.engine_cores, 'core')}, {host.engine_os}); "
            "labkit and its load generator ran outside it, so their CPU use is additional"
        )
    facts |= _describe_parameters(run)
    # A parameter may have the name of a setting, and keeps its row.
    facts |= {name: value for name, value in server_settings.describe_settings(run).items() if name not in facts}
    return {name: UNKNOWN if value is None else str(value) for name, value in facts.items()}
