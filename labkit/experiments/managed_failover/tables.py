"""The tables of a `managed-failover` run: one row per manager, preset, fault and mode, in words."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd

from labkit.analysis.frames.managed import PHASES, trials, watched
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics.intervals import share_at_most
from labkit.analysis.words import UNKNOWN, Words, number, percent, whole
from labkit.experiments.managed_failover.choice import choices
from labkit.experiments.managed_failover.findings import arms, as_table, median_outage, seconds, so_many
from labkit.experiments.managed_failover.findings import restarts as restarted
from labkit.results.store import Run


def outages(run: Run) -> pd.DataFrame:
    """How long writes stopped, beside what is promised."""
    return as_table(
        run,
        lambda row: {
            "trials": f"{row.trials}",
            "timed": f"{row.timed}",
            "outage median, s": median_outage(row),
            "95 % interval": _between(seconds(row.rto_low_ms), seconds(row.rto_high_ms)),
            "longest, s": seconds(row.rto_max_ms),
            "without an end": f"{row.endless}" if row.timed else UNKNOWN,
            "writers add, s": seconds(row.client_ms),
            "promised, s": _between(number(row.promised_low_s), number(row.promised_high_s)),
            "outside": _outside(row) or "none" if _is_promised(row) else UNKNOWN,
        },
    )


def losses(run: Run) -> pd.DataFrame:
    """In how many trials acknowledged rows were lost, how many, and what that says of the rate among failovers."""
    return as_table(
        run,
        lambda row: {
            "that lost rows": so_many(row.losing, row.judged),
            "failovers that did": so_many(row.failovers_losing, row.failovers),
            "rate at most": _at_most(row.failovers_losing, row.failovers),
            "most lost": whole(row.lost_max) if row.judged else UNKNOWN,
            "of rows": whole(row.acknowledged) if row.judged else UNKNOWN,
        },
    )


def restarts(run: Run) -> pd.DataFrame:
    """Where a manager started the old primary again: its restarts and its promotions, separately."""
    rows = {
        (row.arm, row.fault, row.outcome): {
            "trials": f"{row.trials}",
            "outage, s": _between(seconds(row.rto_min_ms), seconds(row.rto_max_ms)),
            "that lost rows": so_many(row.losing, row.judged),
            "most lost": whole(row.lost_max) if row.judged else UNKNOWN,
        }
        for row in each(restarted(run))
    }
    if not rows:
        return Words(pd.DataFrame({"trials": ["0"]}, index=["with a restart of the old primary"]))
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def phases(run: Run) -> pd.DataFrame:
    """When writes stopped, each phase was over by the manager's log, and writes were back: medians in seconds since the
    fault, with what is promised in brackets."""
    known = watched(run)

    def of_cell(row: Any) -> dict[str, str]:
        own = known.get((row.manager, row.preset))
        promised = own.phases.get(row.fault, {}) if own else {}
        reached: dict[str, str] = {phase: seconds(getattr(row, f"{phase}_ms")) for phase in PHASES}
        for phase, (low, high) in promised.items():
            reached[phase] += f" ({number(low)} … {number(high)})"
        reached["takes writes"] = seconds(row.writable_ms)
        if row.timed and not row.stopped:
            return {"writes stopped": "never", **reached, "first write": ""}
        return {
            "writes stopped": seconds(float(np.maximum(0, row.silent_ms))),
            **reached,
            "first write": seconds(row.written_ms),
        }

    return as_table(run, of_cell)


def primaries(run: Run) -> pd.DataFrame:
    """In how many trials there were two primaries, by their own word and by the rows that they acknowledged."""
    return as_table(
        run,
        lambda row: {
            "two said so": so_many(row.claimed_by_two, row.claims),
            "two acknowledged rows": so_many(row.divided, row.trials),
            "rows then": whole(row.by_two) if row.divided else "",
            "of them survived": whole(row.by_two_survived) if row.divided else "",
        },
    )


def returns(run: Run) -> pd.DataFrame:
    """Needless failovers, and whether the old primary came back by itself."""
    return as_table(
        run,
        lambda row: {
            "needless failover": so_many(row.false_failovers, row.watched_over) if row.able else UNKNOWN,
            "rate at most": _at_most(row.false_failovers, row.watched_over if row.able else 0),
            "old primary back by itself": so_many(row.returned, row.awaited),
            "after, s": seconds(row.back_ms),
        },
    )


def decision(run: Run) -> pd.DataFrame:
    """Which manager and preset to choose; says so if there is nothing to choose between."""
    made = {choice.want: {"take": choice.take, "because": choice.because} for choice in choices(arms(run))}
    nothing = {"nothing to choose": {"take": UNKNOWN, "because": "fewer than two managers or presets were tried"}}
    return Words(pd.DataFrame.from_dict(made or nothing, orient="index"))


def managers(run: Run) -> pd.DataFrame:
    """Every manager with its settings, under their own names."""
    rows = {
        (each.title, each.preset): {
            "version": each.version or UNKNOWN,
            "keeps its state in": each.store,
            "timings": ", ".join(f"{name} {value}" for name, value in each.timings.items()) or UNKNOWN,
            "promises are from": each.source or ("its documentation" if each.promises else UNKNOWN),
        }
        for each in run.record.managers
    }
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def faults(run: Run) -> pd.DataFrame:
    """What was done to the clusters, how often, and what could not be tried."""
    times = trials(run)["fault"].value_counts()
    done = {kind.fault: {"what": kind.does, "trials": f"{times.get(kind.fault, 0)}"} for kind in run.record.faults}
    out = {each.what: {"what": f"not tried: {each.reason}", "trials": "0"} for each in run.record.left_out}
    return Words(pd.DataFrame.from_dict(done | out, orient="index"))


def _is_promised(row: Any) -> bool:
    """Whether somebody says how long the outages of a cell are, and there is one to compare."""
    return not np.isnan(row.promised_high_s) and row.timed > 0


def _outside(row: Any) -> str:
    """How many outages of a cell were not as long as promised; empty if all were."""
    return " and ".join(f"{many} {how}" for many, how in ((row.shorter, "shorter"), (row.longer, "longer")) if many)


def _at_most(found: int, tried: int) -> str:
    return percent(share_at_most(found, tried), signed=False) if tried else UNKNOWN


def _between(low: str, high: str) -> str:
    return UNKNOWN if UNKNOWN in (low, high) else f"{low} … {high}"
