"""Formatted tables of a `managed-failover` run. Most have one row per manager, preset, fault and mode."""

import math
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import (
    UNKNOWN,
    format_count,
    format_number,
    format_percent,
)
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.managed_trials import PHASES, get_manager_presets, tabulate_managed_trials
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.experiments.managed_failover.findings import (
    build_table_by_manager_and_fault,
    format_count_of_total,
    format_median_outage,
    format_seconds,
    recommend_managers,
    summarize_by_manager_preset,
    summarize_primary_restarts,
)
from labkit.results.store import Run


def tabulate_outages(run: Run) -> pd.DataFrame:
    """Return the outage of each manager, preset, fault and mode, next to the range that the manager documents."""
    return build_table_by_manager_and_fault(
        run,
        lambda row: {
            "trials": f"{row.trials}",
            "timed": f"{row.timed}",
            "outage median, s": format_median_outage(row),
            "95 % interval": _format_range(format_seconds(row.rto_low_ms), format_seconds(row.rto_high_ms)),
            "longest, s": format_seconds(row.rto_max_ms),
            "without an end": f"{row.endless}" if row.timed else UNKNOWN,
            "writers add, s": format_seconds(row.client_ms),
            "promised, s": _format_range(format_number(row.promised_low_s), format_number(row.promised_high_s)),
            "outside": _describe_outages_outside_range(row) or "none" if _has_documented_range(row) else UNKNOWN,
        },
    )


def tabulate_lost_rows(run: Run) -> pd.DataFrame:
    """Return how many trials lost acknowledged rows, an upper confidence bound on their share, and the largest loss."""
    return build_table_by_manager_and_fault(
        run,
        lambda row: {
            "that lost rows": format_count_of_total(row.losing, row.judged),
            "failovers that did": format_count_of_total(row.failovers_losing, row.failovers),
            "rate at most": _format_upper_bound(row.failovers_losing, row.failovers),
            "most lost": format_count(row.lost_max) if row.judged else UNKNOWN,
            "of rows": format_count(row.acknowledged) if row.judged else UNKNOWN,
        },
    )


def tabulate_primary_restarts(run: Run) -> pd.DataFrame:
    """Compare outage and lost rows between trials that restarted the old primary and trials that promoted a replica."""
    rows = {
        (row.arm, row.fault, row.outcome): {
            "trials": f"{row.trials}",
            "outage, s": _format_range(format_seconds(row.rto_min_ms), format_seconds(row.rto_max_ms)),
            "that lost rows": format_count_of_total(row.losing, row.judged),
            "most lost": format_count(row.lost_max) if row.judged else UNKNOWN,
        }
        for row in iter_rows(summarize_primary_restarts(run))
    }
    if not rows:
        return TextTable(pd.DataFrame({"trials": ["0"]}, index=["with a restart of the old primary"]))
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_failover_phases(run: Run) -> pd.DataFrame:
    """Return when writes stopped, when each logged phase ended, and when writes resumed.

    Times are medians in seconds since the fault, with the documented range in brackets.
    """
    presets = get_manager_presets(run)

    def format_phase_times(row: Any) -> dict[str, str]:
        declaration = presets.get((row.manager, row.preset))
        documented = declaration.phases.get(row.fault, {}) if declaration else {}
        phase_times: dict[str, str] = {phase: format_seconds(getattr(row, f"{phase}_ms")) for phase in PHASES}
        for phase, (low, high) in documented.items():
            phase_times[phase] += f" ({format_number(low)} … {format_number(high)})"
        phase_times["takes writes"] = format_seconds(row.writable_ms)
        if row.timed and not row.stopped:
            return {"writes stopped": "never", **phase_times, "first write": ""}
        return {
            "writes stopped": format_seconds(float(np.maximum(0, row.silent_ms))),
            **phase_times,
            "first write": format_seconds(row.written_ms),
        }

    return build_table_by_manager_and_fault(run, format_phase_times)


def tabulate_split_brains(run: Run) -> pd.DataFrame:
    """Count the trials in which two nodes claimed to be primary, and those in which both acknowledged rows."""
    return build_table_by_manager_and_fault(
        run,
        lambda row: {
            "two said so": format_count_of_total(row.claimed_by_two, row.claims),
            "two acknowledged rows": format_count_of_total(row.divided, row.trials),
            "rows then": format_count(row.by_two) if row.divided else "",
            "of them survived": format_count(row.by_two_survived) if row.divided else "",
        },
    )


def tabulate_needless_failovers_and_rejoins(run: Run) -> pd.DataFrame:
    """Count the failovers made while the old primary could still serve, and the old primary's automatic rejoins."""
    return build_table_by_manager_and_fault(
        run,
        lambda row: {
            "needless failover": format_count_of_total(row.false_failovers, row.watched_over) if row.able else UNKNOWN,
            "rate at most": _format_upper_bound(row.false_failovers, row.watched_over if row.able else 0),
            "old primary back by itself": format_count_of_total(row.returned, row.awaited),
            "after, s": format_seconds(row.back_ms),
        },
    )


def tabulate_recommendations(run: Run) -> pd.DataFrame:
    """Return the recommended manager and preset for each goal, or one row saying that there is nothing to compare."""
    rows = {
        choice.goal: {"take": choice.recommended, "because": choice.evidence}
        for choice in recommend_managers(summarize_by_manager_preset(run))
    }
    placeholder = {"nothing to choose": {"take": UNKNOWN, "because": "fewer than two managers or presets were tried"}}
    return TextTable(pd.DataFrame.from_dict(rows or placeholder, orient="index"))


def tabulate_manager_settings(run: Run) -> pd.DataFrame:
    """Return every manager's version and timing settings, under the manager's own setting names."""
    rows = {
        (manager.title, manager.preset): {
            "version": manager.version or UNKNOWN,
            "keeps its state in": manager.store,
            "timings": ", ".join(f"{name} {value}" for name, value in manager.timings.items()) or UNKNOWN,
            "promises are from": manager.source or ("its documentation" if manager.promises else UNKNOWN),
        }
        for manager in run.record.managers
    }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_injected_faults(run: Run) -> pd.DataFrame:
    """Return the injected faults with their numbers of trials, and the combinations that were skipped."""
    trial_counts = tabulate_managed_trials(run)["fault"].value_counts()
    injected = {
        kind.fault: {"what": kind.does, "trials": f"{trial_counts.get(kind.fault, 0)}"} for kind in run.record.faults
    }
    not_tried = {
        skipped.what: {"what": f"not tried: {skipped.reason}", "trials": "0"} for skipped in run.record.left_out
    }
    return TextTable(pd.DataFrame.from_dict(injected | not_tried, orient="index"))


def _has_documented_range(row: Any) -> bool:
    """Return whether a result row has a measured outage, and an outage range from the manager's documentation."""
    return not np.isnan(row.promised_high_s) and row.timed > 0


def _describe_outages_outside_range(row: Any) -> str:
    """Describe how many of a result row's outages were shorter or longer than documented; empty if none was."""
    return " and ".join(
        f"{count} {direction}" for count, direction in ((row.shorter, "shorter"), (row.longer, "longer")) if count
    )


def _format_upper_bound(hits: int, total: int) -> str:
    return format_percent(proportion_upper_bound(hits, total), math.ceil) if total else UNKNOWN


def _format_range(low: str, high: str) -> str:
    return UNKNOWN if UNKNOWN in (low, high) else f"{low} … {high}"
