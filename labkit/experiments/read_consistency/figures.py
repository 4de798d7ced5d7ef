"""Plots of a read-consistency run: anomaly rates against cost, an example of an anomaly, and stalls during faults."""

import itertools
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import FuncFormatter

from labkit._internal.names import REGISTERS, Anomaly
from labkit._internal.number_formatting import format_number
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    BLACK,
    BLUE,
    ORANGE,
    PURPLE,
    VERMILLION,
    WHITE,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    choose_text_colour,
    make_count_tick_formatter,
    make_message_figure,
    new_figure,
    scale_font,
    set_log_axis,
    theme,
    wrap_text,
)
from labkit.experiments.read_consistency.anomaly_examples import AnomalyExample
from labkit.experiments.read_consistency.guarantees import ANOMALY_LABELS
from labkit.experiments.read_consistency.policy_stats import find_stall_intervals, select_first_scenario_rows
from labkit.results.schema import AnomalyExampleOperation, ConsistencyBlock

_MARKERS: dict[Anomaly, tuple[str, str]] = {
    "stale-own-write": (VERMILLION, "o"),
    "older-than-before": (ORANGE, "s"),
    "reply-before-original": (PURPLE, "^"),
    "long-fork": (BLUE, "D"),
    "unseen-write": (BLACK, "X"),
}
_TITLES: dict[Anomaly, str] = {
    "stale-own-write": "A session does not see its own write",
    "older-than-before": "A session sees a write, and later no longer sees it",
    "reply-before-original": "A session sees a reply, but not the original",
    "long-fork": "Two readers see two commits in opposite orders",
    "unseen-write": "A read misses a write that was acknowledged long ago",
}


def plot_anomalies_against_cost(
    costs: pd.DataFrame, anomalies: pd.DataFrame, *, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot each policy's throughput, commit latency and anomaly rates in the run's first scenario (usually no fault).

    Pass `findings.compute_policy_costs(run)` as `costs`, and `findings.compute_anomaly_rates(run)` as `anomalies`. The
    fastest policy is at the top, and lines are 95 % confidence intervals. If an anomaly did not occur under a policy, a
    hollow marker shows the upper bound on its rate. Anomalies that never occurred in the run are left out.
    """
    costs = select_first_scenario_rows(costs).sort_values("reads_per_s", ascending=False)
    anomalies = select_first_scenario_rows(anomalies)
    policies, workload = list(costs["policy"]), costs["workload"].iloc[0]
    with new_figure(0.42 * len(policies) + 1.5, figsize) as sheet:
        axes = sheet.subplots(1, 3, sharey=True, width_ratios=(2, 2, 5))
        for ax, column, text in zip(axes, ("reads_per_s", "commit_p50_ms"), ("reads/s", "commit, ms"), strict=False):
            for index, row in enumerate(iter_rows(costs)):
                value, low, high = (getattr(row, column + end) for end in ("", "_low", "_high"))
                if not np.isnan(low):
                    ax.plot([low, high], [index, index], color=theme.grey, linewidth=2.5, solid_capstyle="butt")
                ax.plot(value, index, "o", color=theme.black, markersize=5)
            ax.set_xlim(0, None)
            ax.set_xlabel(text)
        axes[0].xaxis.set_major_formatter(make_count_tick_formatter())
        kinds = list(dict.fromkeys(anomalies["anomaly"][anomalies["count"] > 0]))
        shown = anomalies[anomalies["anomaly"].isin(kinds) & (anomalies["chances"] > 0)]
        for row in iter_rows(shown):
            colour, mark = adapt_colour(_MARKERS[row.anomaly][0]), _MARKERS[row.anomaly][1]
            lane = policies.index(row.policy) + 0.14 * (kinds.index(row.anomaly) - (len(kinds) - 1) / 2)
            if row.count:
                axes[2].plot([row.low, row.high], [lane, lane], color=colour, linewidth=2, solid_capstyle="butt")
            rate, face = (row.share, colour) if row.count else (row.high, theme.white)
            axes[2].plot(rate, lane, mark, color=colour, markerfacecolor=face, markersize=5)
        x_values = shown["share"].where(shown["count"] > 0, shown["high"])
        steps = (1,) if len(x_values) and x_values.max() > 30 * x_values.min() else (1, 2, 5)
        set_log_axis(axes[2], "x", FuncFormatter(lambda value, _: f"{100 * value:g}"), steps)
        if len(x_values):
            # Fit the axis to the markers, because a confidence interval may reach almost zero on this log scale.
            axes[2].set_xlim(x_values.min() / 5, None)
        axes[2].set_xlabel("% of operations with the anomaly")
        axes[0].set_yticks(range(len(policies)), policies)
        axes[0].set_ylim(len(policies) - 0.5, -0.5)
        legend_markers = []
        for kind in kinds:
            colour, mark = adapt_colour(_MARKERS[kind][0]), _MARKERS[kind][1]
            label = ANOMALY_LABELS[kind]
            legend_markers.append(Line2D([], [], linestyle="", marker=mark, color=colour, markersize=5, label=label))
        legend_markers.append(
            Line2D(
                [],
                [],
                linestyle="",
                marker="o",
                color=theme.grey,
                markerfacecolor=theme.white,
                label="not seen: upper bound",
            )
        )
        sheet.legend(handles=legend_markers, loc="outside upper right", ncols=2, columnspacing=1.0, handletextpad=0.2)
        workload_note = "" if workload == REGISTERS else f" Sessions also ran {workload}."
        caption = wrap_text(_describe_commit_levels(anomalies) + workload_note, 80)
        sheet.supxlabel(caption, x=0.01, ha="left", fontsize=scale_font())
    sheet.alt = "Reads per second, commit latency and the rate of each anomaly, by read policy"
    return sheet


def _describe_commit_levels(anomalies: pd.DataFrame) -> str:
    levels = dict(zip(anomalies["policy"], anomalies["levels"], strict=True))
    usual = next(iter(levels.values()))
    others = "".join(f"; {level} with {policy}" for policy, level in levels.items() if level != usual)
    return f"synchronous_commit = {usual}{others}."


def plot_anomaly_example(found: AnomalyExample | None, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Draw an example of an anomaly: a row per node, operations from left to right, and the commits each read saw.

    Each operation is labelled with its start and end, relative to the start of the first. Distances are not to scale.
    """
    if found is None:
        return make_message_figure("This anomaly was not seen.", figsize)
    nodes = sorted(found.roles, key=lambda node: (found.roles[node] == "replica", node))
    max_registers = max(len(operation.versions) for operation in found.operations)
    with new_figure((0.75 + 0.25 * max_registers) * len(nodes) + 0.6, figsize) as sheet:
        ax = sheet.subplots()
        origin_ns = min(operation.start_ns for operation in found.operations)
        for lane, node in enumerate(nodes):
            colour = theme.grey if found.roles[node] == "replica" else theme.sky
            ax.axhspan(lane - 0.44, lane + 0.44, color=colour, alpha=0.13, linewidth=0)
        for index, operation in enumerate(found.operations):
            from_ms, to_ms = ((at_ns - origin_ns) / 1e6 for at_ns in (operation.start_ns, operation.end_ns))
            label = f"{operation.who}\n{from_ms:,.1f}–{to_ms:,.1f} ms"
            y, spacing = nodes.index(operation.node) - 0.25, 0.36 if max_registers == 1 else 0.25
            _draw_operation(ax, index, y, label, _build_commit_labels(found, operation), spacing)
        ax.set_xlim(-0.55, max(len(found.operations), 2) - 0.45)
        ax.set_ylim(len(nodes) - 0.5, -0.5)
        ax.set_yticks(range(len(nodes)), [f"{node}, {found.roles[node]}".replace(", ", "\n") for node in nodes])
        ax.set_xticks([])
        ax.set_xlabel("time →  (some of these operations overlap)" if found.has_overlapping_operations else "time →")
        ax.grid(visible=False)
        ax.spines["left"].set_visible(False)
        ax.tick_params(axis="y", length=0)
        sheet.suptitle(_TITLES[found.anomaly], x=0.01, ha="left", fontsize=scale_font(11), fontweight="bold")
    steps = "; ".join(_describe_operation(found, operation) for operation in found.operations)
    sheet.alt = f"{_TITLES[found.anomaly]}: {steps}"
    return sheet


def _draw_operation(
    ax: Axes, x: float, y: float, label: str, commit_labels: Sequence[tuple[str, str]], spacing: float
) -> None:
    """Draw one operation: its label, and a coloured box for each commit that it wrote or looked for."""
    ax.text(x, y, label, ha="center", va="center", fontsize=scale_font())
    for line, (text, colour) in enumerate(commit_labels):
        box = {"boxstyle": "round,pad=0.25", "facecolor": colour, "linewidth": 0}
        below = y + 0.1 + spacing * (line + 1)
        style: dict[str, Any] = {"weight": "bold", "color": choose_text_colour(colour, WHITE), "bbox": box}
        ax.text(x, below, text, ha="center", va="center", fontsize=scale_font(), **style)


def _build_commit_labels(example: AnomalyExample, operation: AnomalyExampleOperation) -> list[tuple[str, str]]:
    visibility = example.get_visibility_by_commit(operation)
    if operation.did == "wrote":
        is_reply = example.anomaly == "reply-before-original" and "B" in visibility
        return [("B replies to A" if is_reply else f"commits {commit}", theme.blue) for commit in visibility]
    return [
        (f"{commit}: {'there' if is_visible else 'MISSING'}", theme.green if is_visible else theme.vermillion)
        for commit, is_visible in visibility.items()
    ]


def _describe_operation(example: AnomalyExample, operation: AnomalyExampleOperation) -> str:
    visibility = example.get_visibility_by_commit(operation)
    if operation.did == "wrote":
        return f"{operation.who} commits {', '.join(visibility)} on {operation.node}"
    return f"{operation.who} on {operation.node} " + " and ".join(
        f"{'sees' if is_visible else 'does not see'} {commit}" for commit, is_visible in visibility.items()
    )


def plot_stalls(blocks: Sequence[ConsistencyBlock], *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot when reads and commits completed during each fault, with a row per policy. Gaps are stalls.

    Pass `findings.list_completed_blocks(run)` as `blocks`. Each fault gets a panel, which shows the first round of each
    policy.
    """
    panels: dict[str, dict[str, ConsistencyBlock]] = {}
    for block in blocks:
        if block.disturbances:
            panels.setdefault(block.scenario, {}).setdefault(block.policy, block)
    if not panels:
        return make_message_figure("No fault was injected in this run.", figsize)
    lanes = [len(policies) for policies in panels.values()]
    with new_figure(0.42 * sum(lanes) + 0.75 * len(lanes) + 0.5, figsize) as sheet:
        axes = sheet.subplots(len(lanes), 1, squeeze=False, height_ratios=lanes)[:, 0]
        for ax, policies in zip(axes, panels.values(), strict=True):
            _draw_stall_panel(ax, list(policies.values()))
        axes[-1].set_xlabel("time since the load began, s")
        marks = [Patch(color=theme.blue, label="session reads"), Patch(color=theme.orange, label="commits")]
        marks.append(Patch(color=theme.black, alpha=0.14, linewidth=0, label="cause"))
        sheet.legend(handles=marks, loc="outside upper right", ncols=3, handlelength=1.0)
    sheet.alt = "When reads and commits completed under each policy during a fault"
    return sheet


def _draw_stall_panel(ax: Axes, blocks: Sequence[ConsistencyBlock]) -> None:
    nodes: dict[str, set[str]] = {}
    for disturbance in itertools.chain.from_iterable(block.disturbances for block in blocks):
        nodes.setdefault(disturbance.cause, set()).add(disturbance.node)
    causes = [f"{cause} ({', '.join(names)})" if len(names) == 1 else cause for cause, names in nodes.items()]
    kinds: tuple[tuple[Literal["reads", "commits"], str, float], ...] = (
        ("reads", theme.blue, -0.19),
        ("commits", theme.orange, 0.19),
    )
    for lane, block in enumerate(blocks):
        for disturbance in block.disturbances:
            begins, width = (disturbance.from_ns - block.from_ns) / 1e9, (disturbance.to_ns - disturbance.from_ns) / 1e9
            ax.barh(lane, width, 1.0, left=begins, color=theme.black, alpha=0.14, linewidth=0)
        for kind, colour, offset in kinds:
            resumed_ns = block.from_ns
            for begin, end in [*find_stall_intervals(block, kind), (block.to_ns, block.to_ns)]:
                left, width = (resumed_ns - block.from_ns) / 1e9, (begin - resumed_ns) / 1e9
                ax.barh(lane + offset, width, 0.3, left=left, color=colour, linewidth=0)
                if end - begin > 0:
                    middle = ((begin + end) / 2 - block.from_ns) / 1e9
                    text = f"{format_number((end - begin) / 1e9)} s"
                    ax.text(middle, lane + offset, text, ha="center", va="center", fontsize=scale_font())
                resumed_ns = end
    ax.set_yticks(range(len(blocks)), [block.policy for block in blocks])
    ax.set_ylim(len(blocks) - 0.5, -0.5)
    ax.set_xlim(0, max(block.to_ns - block.from_ns for block in blocks) / 1e9)
    ax.grid(visible=False, axis="y")
    ax.set_title(wrap_text("; ".join(causes), 66), loc="left")
