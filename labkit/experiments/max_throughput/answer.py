"""The answer of max-throughput: the highest rate that held, and what happened above it."""

from __future__ import annotations

from typing import Any

import pandas as pd

from labkit._internal.names import SEARCH_USERS
from labkit._internal.units import count
from labkit.analysis.answers import digits, doubts
from labkit.analysis.charts import Axis, Chart, Mark, Plot, Series, Tone
from labkit.analysis.frames import searches
from labkit.analysis.frames.rows import each
from labkit.analysis.frames.single_blocks import blocks
from labkit.analysis.words import arm_in_prose
from labkit.experiments.max_throughput import findings
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.store import Run

_TRIALS = "Which rates held the limit?"
_HIGHER = Next(question="Would a higher rate hold?", answer="To find out, raise `rate_high`.", section=_TRIALS)
_MOST = 0.6  # of a latency: from this share on, one part of it is said to be most of it
_KINDS: tuple[tuple[bool, str, Tone], ...] = ((True, "a trial that held", "blue"), (False, "one that failed", "red"))


def answer(run: Run) -> Answer:
    """The rate that was confirmed, and the lowest one above it at which a trial failed."""
    rate, trials = _found(run), blocks(run)
    failing = _lowest_failing(trials, rate)
    failed = next(each(failing[~failing["holds"]]), None)
    says, adds, short = _no_rate(run, trials) if rate is None else _rate(run, trials, rate, failed)
    rows = [] if rate is None else _rows("highest that held", _at(trials, rate), findings.headline(run)["p99_ms"].max())
    if failed is not None:
        rows += _rows("lowest that failed", failing, failed.p99_ms)
    seconds = digits.duration(1e3 * run.parameter("trial_s", float))
    sure = f"Each trial lasted {seconds}. A longer one would meet more rare delays, so leave a margin."
    return Answer(
        question=f"Up to which rate are 99 % of the requests answered within {_limit(run)}?",
        says=says,
        adds=adds,
        short=short,
        setup=f"{_requests(run, trials['workload'].iloc[0])}, sent to {arm_in_prose(run.parameter('arm', str))}",
        rows=tuple(rows),
        doubts=tuple(doubts.generator_busy(run)),
        next=(
            Next(question="How sure is this?", answer=sure, section=_TRIALS),
            *([_why(failed)] if failed is not None else [_HIGHER] if rate is not None else []),
            Next(
                question="What if users wait for their answers?",
                answer="Then they slow down with the server, and no queue grows without end.",
                command="labkit run concurrency-sweep",
            ),
        ),
    )


def picture(run: Run) -> Chart | None:
    """The p99 latency of every trial against the rate that it asked for."""
    rate, trials = _found(run), blocks(run)
    if not (trials["p99_ms"] > 0).any():
        return None
    series = [
        Series(name, mine["offered_per_s"].tolist(), mine["p99_ms"].tolist(), tone, "dots")
        for holds, name, tone in _KINDS
        if len(mine := trials[trials["holds"] == holds])
    ]
    marks = [Mark(f"limit: {_limit(run)}", y=run.parameter("p99_limit_ms", float), tone="red")]
    if rate is not None:
        marks.append(Mark(f"{digits.figure(rate)}/s", x=rate, tone="blue"))
    x, y = Axis("rate asked for", "requests/s"), Axis("p99", "ms", log=True)
    return Plot("Latency of the slowest 1 % (p99), ms", series, x, y, marks, hint="logarithmic")


def _requests(run: Run, workload: str) -> str:
    if not workload.startswith(SEARCH_USERS):
        return workload
    hits = searches.hit_ratio(run)
    return f"searches of which {digits.percent(hits)} find somebody" if hits else "searches that find nobody"


def _limit(run: Run) -> str:
    return f"{run.parameter('p99_limit_ms', float):,g} ms"


def _found(run: Run) -> float | None:
    """The rate that held, if the run still has its trials."""
    return run.record.found_per_s if len(findings.headline(run)) else None


def _at(trials: pd.DataFrame, rate: float) -> pd.DataFrame:
    return trials[pd.Series(findings.asked_for(trials["offered_per_s"], rate), trials.index, dtype=bool)]


def _lowest_failing(trials: pd.DataFrame, above: float | None) -> pd.DataFrame:
    """All trials at the lowest rate above this one at which a trial failed. One that was interrupted did not fail."""
    ended = trials[trials["reasons"] != "interrupted"]
    if above is not None:
        ended = ended[ended["offered_per_s"] > above].drop(_at(ended, above).index, errors="ignore")
    return _at(ended, ended.loc[~ended["holds"], "offered_per_s"].min())


def _held(trials: pd.DataFrame) -> str:
    return f"held in {int(trials['holds'].sum())} of {count(len(trials), 'trial')}"


def _rows(label: str, trials: pd.DataFrame, p99_ms: float) -> list[Row]:
    rate = float(trials["offered_per_s"].iloc[0])
    return [
        Row(label=label, measure="requests/s", value=rate, better="more", remark=_held(trials)),
        Row(label=label, measure="p99, ms", value=digits.known(p99_ms), better="less"),
    ]


def _rate(run: Run, trials: pd.DataFrame, rate: float, failed: Any) -> tuple[str, str, str]:
    """The two sentences and the short form, where a rate was confirmed."""
    found, held = digits.figure(rate), _held(_at(trials, rate))
    short = f"{found}/s with a p99 within {_limit(run)}"
    if failed is None:
        return f"At least {found} requests/s.", f"That {held}; no higher rate failed.", f"at least {short}"
    how = "failed at times" if _at(trials, failed.offered_per_s)["holds"].any() else "failed"
    return f"Up to {found} requests/s.", f"That {held}; {digits.figure(failed.offered_per_s)}/s {how}.", short


def _no_rate(run: Run, trials: pd.DataFrame) -> tuple[str, str, str]:
    """The same where none was."""
    held = trials.loc[trials["holds"], "offered_per_s"]
    if run.status not in ("measured", "complete"):
        so_far = f"{digits.figure(held.max())} requests/s held, but was not confirmed" if len(held) else "no rate held"
        return "Unknown: the search was cut off.", f"In {count(len(trials), 'trial')}, {so_far}.", "cut off: no result"
    lowest = digits.figure(run.parameter("rate_low", float))
    if not len(held):
        return f"Not even {lowest} requests/s held.", "No lower rate was tried.", f"not even {lowest}/s held"
    return "No rate held reliably.", f"From {lowest} requests/s up, none passed its repeat trials.", "no rate confirmed"


def _why(failed: Any) -> Next:
    said = f"The reason: {failed.reasons or 'unknown'}."
    if failed.p99_ms > 0 and failed.reasons.startswith("p99"):
        said = f"Its {failed.reasons.replace('p99', 'p99 was', 1)}."
        share = failed.service_p99_ms / failed.p99_ms
        if share < 1 - _MOST:
            said += f" Requests waited to be sent; once sent, 99 % took {digits.duration(failed.service_p99_ms)}."
        elif share > _MOST:
            said += " Most of that time passed after a request was sent."
    return Next(question=f"Why did {digits.figure(failed.offered_per_s)}/s fail?", answer=said, section=_TRIALS)
