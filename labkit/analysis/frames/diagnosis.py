"""How busy everything was in a run, and whether its figures can be believed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.units import count
from labkit.analysis.frames import interleaved_turns, outages
from labkit.analysis.frames.host_cpu import account_of, in_cores
from labkit.analysis.frames.recorded import MeasuredBlock, counted, groups
from labkit.analysis.frames.requests import errors, headline
from labkit.analysis.frames.rows import each, grouped
from labkit.analysis.frames.samples import resources
from labkit.analysis.words import percent
from labkit.results.checkers import evidence, offered
from labkit.results.checkers.offered import ERROR_LIMIT as ERROR_LIMIT
from labkit.results.schema import WRONG_ANSWER, LoadBlock
from labkit.results.store import Run

GENERATOR_LIMIT = 90.0  # percent of the one core that the load generator's event loop can use
DEVIATION_LIMIT = 5.0  # percent
_LONGER = 1.25  # times: what waits in a queue that grows


def utilisation(run: Run) -> pd.DataFrame:
    """One row per workload and arm: how busy everything was. What limited throughput is for `bottleneck` to say.

    workload, arm: str. In cores of the machine that drove the run: generator_cores: float, all load generators.
    <node>_cores: float, each server. lab_cores, kernel_cores, others_cores, idle_cores, stolen_cores: float, see
    `host_cpu`; together they are the machine's, if its servers ran on it. throttled_percent: float, the largest share
    of time a CPU limit held a server back. pool_busy: float, share of connection time in use, 0 to 1. wait_share:
    float, waiting for a connection as a share of latency, 0 to 1. What was not measured is NaN.
    """
    usage = resources(run)
    rows = []
    for workload, arm, blocks in groups(run):
        mine = usage[(usage["workload"] == workload) & (usage["arm"] == arm)]
        mean = mine.groupby(["metric", "node"])["value"].mean()
        account = account_of(run, [block.facts for block in blocks])
        row: dict[str, Any] = {"workload": workload, "arm": arm}
        if account is None:
            known = {node: value / 100 for node, value in _of(mean, "cpu_percent").items() if node != "host"}
            row |= {f"{node}_cores": value for node, value in sorted(known.items())}
        else:
            row |= {f"{name}_cores": value for name, value in in_cores(account).items() if name != "cores"}
        row |= {
            "throttled_percent": max(_of(mean, "throttled_percent").values(), default=np.nan),
            "pool_busy": _weighted(blocks, lambda facts: facts.pool_busy_fraction),
            "wait_share": _wait_share(blocks),
        }
        rows.append(row)
    frame = pd.DataFrame(rows)
    return frame.reindex(columns=[*frame.columns, *(name for name in _PARTS if name not in frame)])


_PARTS = ("generator_cores", "lab_cores", "kernel_cores", "others_cores", "idle_cores", "stolen_cores")


def busy_percent(run: Run) -> pd.DataFrame:
    """Utilisation in percent of a core, and of the whole machine, as `bottleneck` shows it beside its verdict.

    workload, arm: str. client_cpu_percent: float, the busiest load generator; <node>_cpu_percent: each server;
    servers_cpu_percent: their sum. host_cpu_percent: float, percent of all cores, whoever used them. throttled_percent,
    pool_busy, wait_share: as in `utilisation`.
    """
    usage, servers = resources(run), [node.name for node in run.record.nodes]
    cpu = usage[usage["metric"] == "cpu_percent"].groupby(["workload", "arm", "node"])["value"].mean()
    rows = []
    for workload, arm, blocks in groups(run):
        used = {node: float(cpu.get((workload, arm, node), np.nan)) for node in ("host", *servers)}
        known = {f"{node}_cpu_percent": value for node, value in used.items() if not np.isnan(value)}
        total = sum(value for node, value in used.items() if node != "host" and not np.isnan(value))
        row: dict[str, Any] = {"workload": workload, "arm": arm}
        row["client_cpu_percent"] = _weighted(blocks, lambda facts: facts.generator_cpu_percent)
        rows.append(row | {"servers_cpu_percent": total or np.nan, "host_cpu_percent": np.nan} | known)
    shares = utilisation(run)[["workload", "arm", "throttled_percent", "pool_busy", "wait_share"]]
    return pd.DataFrame(rows, columns=None if rows else ["workload", "arm"]).merge(shares, on=["workload", "arm"])


def _of(mean: Any, metric: str) -> dict[str, float]:
    return dict(mean[metric]) if metric in mean.index.get_level_values("metric") else {}


def _weighted(blocks: list[MeasuredBlock], fact: Callable[[LoadBlock], float | None]) -> float:
    """The mean of a fact over the blocks that have it, by their length."""
    known = [(value, block.measured_s) for block in blocks if (value := fact(block.facts)) is not None]
    return float(np.average([v for v, _ in known], weights=[s for _, s in known])) if known else float("nan")


def _wait_share(blocks: list[MeasuredBlock]) -> float:
    latency = sum(block.right_latency_ms for block in blocks)
    return sum(block.right_wait_ms for block in blocks) / latency if latency else float("nan")


def littles_law(run: Run) -> pd.DataFrame:
    """One row per closed workload and arm: throughput × mean time of a request = users.

    workload, arm: str. vus: float, virtual users. answers_per_s: float, right and wrong. mean_s: float, their mean
    latency plus the time that a user thinks. in_flight: float, answers_per_s × mean_s. deviation_percent: float, of
    in_flight from vus. ok: bool, whether that is within 5 %; with few answers, within two standard errors. An open
    workload has no users, so it has no row. J. D. C. Little, "A Proof for the Queuing Formula L = λW", Operations
    Research 9 (1961).

    Each side is found in its own way, so that requests that were lost or timed wrongly show: the users are those that
    the load had, and the time is the whole latency of what was asked for in the measured part.
    """
    rows = []
    for workload, arm, mixed in groups(run):
        blocks = [block for block in mixed if block.facts.vus is not None]
        if not blocks:
            continue
        seconds = sum(block.measured_s for block in blocks)
        answered = sum(block.ended for block in blocks)
        # A sweep has many numbers of users, and each has a mean time of its own.
        total_s = sum(map(_spent_s, grouped(blocks, lambda block: (block.facts.vus, block.facts.think_s)).values()))
        vus = _weighted(blocks, lambda facts: facts.vus)
        deviation = (total_s / seconds / vus - 1) * 100
        # Two standard errors of so many times, if they scatter by as much as their mean.
        limit = max(DEVIATION_LIMIT, 200 / np.sqrt(max(answered, 1)))
        rows.append(
            {"workload": workload, "arm": arm, "vus": vus, "answers_per_s": answered / seconds}
            | {"mean_s": total_s / answered if answered else np.nan, "in_flight": total_s / seconds}
            | {"deviation_percent": deviation, "ok": abs(deviation) <= limit}
        )
    return pd.DataFrame(rows, columns=_LITTLE)


def _spent_s(blocks: list[MeasuredBlock]) -> float:
    """What was answered × the mean time of a request and the thought after it, in seconds."""
    requests = sum(block.requests for block in blocks)
    mean_s = sum(block.latency_ms for block in blocks) / 1e3 / requests if requests else np.nan
    return sum(block.ended for block in blocks) * (mean_s + blocks[0].facts.think_s)


_LITTLE = ["workload", "arm", "vus", "answers_per_s", "mean_s", "in_flight", "deviation_percent", "ok"]


def piled_up(run: Run) -> pd.DataFrame:
    """One row per workload and arm where less was answered than was asked for, and what came late in a block took
    clearly longer than what came early.

    workload, arm: str. offered_per_s, ended_per_s: float, requests a second.
    """
    rows = []
    for workload, arm, blocks in groups(run):
        rates = [block.facts.offered_per_s for block in blocks if block.facts.offered_per_s is not None]
        if len(rates) < len(blocks) or any(block.facts.reported is not None for block in blocks):
            continue
        asked_per_s, seconds = sum(rates) / len(rates), sum(block.measured_s for block in blocks)
        ended = sum(block.ended for block in blocks)
        # Only where answers did not keep up are their rows read again.
        if not offered.met(ended, asked_per_s, seconds) and np.mean([_slows_down(block) for block in blocks]) > 0.5:
            rows.append((workload, arm, asked_per_s, ended / seconds))
    return pd.DataFrame(rows, columns=["workload", "arm", "offered_per_s", "ended_per_s"])


def _slows_down(block: MeasuredBlock) -> bool:
    """Whether right answers took clearly longer in the last third of a block than in the first.

    A request belongs to the third in which it was due; in a block that was cut off, to that in which it was answered.
    """
    spans = block.spans(block.measured_s / 3, 3, asked=not block.facts.interrupted)
    mean_ms = {third: float(rows.latency_ms[rows.ok].mean()) for third, rows in spans if rows.ok.any()}
    return {0, 2} <= mean_ms.keys() and mean_ms[2] > _LONGER * mean_ms[0]


def validity(run: Run) -> list[str]:
    """What makes the measurement worthless, one sentence each; empty if nothing does.

    What `validity_problems` finds, more than 1 % of errors, or a workload that got no right answer on some arm.
    """
    found, failing = validity_problems(run), too_many_errors(run)
    for row in each(headline(run)):
        where = f"{row.workload}, {row.arm}"
        blocks = [block for block in counted(run) if (block.workload, block.arm) == (row.workload, row.arm)]
        # Users of a server that hangs have all asked in the warm-up, so that none of their errors is counted.
        if not row.requests_per_s and row.requests == row.errors and (row.errors or offered.failing(blocks)):
            found.append(f"{where}: not one right answer was measured{first_error(blocks)}")
        elif not row.requests_per_s or not row.requests:
            found.append(
                f"{where}: requests take longer than the blocks in which they are measured; make the blocks longer"
            )
        elif (row.workload, row.arm) in failing:
            found.append(failing[row.workload, row.arm])
    return found + interleaved_turns.problems(run)


def too_many_errors(run: Run) -> dict[tuple[str, str], str]:
    """Workload and arm -> the sentence of `validity`, where more than 1 % of the requests were errors."""
    found = {}
    for row in each(headline(run)):
        if row.requests and (share := row.errors / row.requests) > ERROR_LIMIT:
            blocks = [block for block in counted(run) if (block.workload, block.arm) == (row.workload, row.arm)]
            were = f"{percent(share, signed=False)} of the requests were errors, more than {100 * ERROR_LIMIT:g} %"
            found[row.workload, row.arm] = f"{row.workload}, {row.arm}: {were}{first_error(blocks)}"
    return found


def first_error(blocks: Sequence[LoadBlock]) -> str:
    """The end of a sentence: `; on pg2: …`, the first message of the commonest error. Empty if none was noted."""
    states = sum((Counter(block.sqlstates) for block in blocks), Counter[str]())
    said = (block.problems[state] for state, _ in states.most_common(1) for block in blocks if state in block.problems)
    return next((f"; on {' '.join(message.split()).rstrip('.')}" for message in said), "")


def validity_problems(run: Run) -> list[str]:
    """What spoils a run of any kind, one sentence each: an outage, missing or damaged files, a wrong answer."""
    found = [*outages.problems(run), *evidence.problems(run)]
    went_wrong = errors(run)
    for row in each(went_wrong[went_wrong["sqlstate"] == WRONG_ANSWER]):
        first = f", the first one {row.message}" if row.message else ""
        wrong = count(row.requests, "answer was wrong", "answers were wrong")
        found.append(f"{row.workload}, {row.arm}: {wrong}{first}")
    return found
