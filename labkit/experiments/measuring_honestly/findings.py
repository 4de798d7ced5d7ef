"""The figures of a measuring-honestly run."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit._internal.percentiles import percentile
from labkit._internal.percentiles import percentiles as of_values
from labkit.analysis import frames
from labkit.analysis.frames.recorded import MeasuredBlock, groups, measured, percentiles
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import number
from labkit.errors import RunUnreadable
from labkit.results.checkers.comparisons import CLOSED as CLOSED
from labkit.results.checkers.comparisons import OPEN, SELF
from labkit.results.schema.events import Stall
from labkit.results.store import Run

headline = frames.headline
validity = frames.validity


def table(run: Run) -> pd.DataFrame:
    """Every arm but those of the comparisons with itself."""
    found = headline(run)
    found = found[~found["arm"].isin(SELF)]
    return pd.DataFrame(
        {
            "arm": found["arm"],
            **tables.figures(found, "requests_per_s", "p50_ms", "p99_ms", "max_ms", "service_p99_ms", "errors"),
        }
    ).set_index("arm")


WARM_AFTER_S = 1.0
"""The first seconds after a restart, which `cold_table` shows separately."""


def cold_table(run: Run) -> pd.DataFrame:
    """Latencies of the first second after the restart, and of the rest of that block."""
    parts = list(_block(run, COLD).rows())
    latency = np.concatenate([rows.right("latency") for rows in parts])
    asked_s = np.concatenate([rows.asked_s[rows.ok] for rows in parts])
    rows = {}
    for name, mine in (
        (f"first {WARM_AFTER_S:g} s", latency[asked_s < WARM_AFTER_S]),
        ("after it", latency[asked_s >= WARM_AFTER_S]),
    ):
        p50, p99, slowest = map(number, of_values(mine, 50, 99, 100).tolist())
        rows[name] = {"requests": number(len(mine)), "p50, ms": p50, "p99, ms": p99, "max, ms": slowest}
    return pd.DataFrame.from_dict(rows, orient="index")


def averaged_table(run: Run) -> pd.DataFrame:
    """What averaging percentiles makes of the open workload's p99."""
    found = averaged(run, OPEN)
    return pd.DataFrame(
        {
            "span, s": found["span_s"].map("{:g}".format),
            "mean of the spans' p99, ms": found["averaged_ms"].map(number),
            "p99 of all requests, ms": found["pooled_ms"].map(number),
        }
    ).set_index("span, s")


COLD = "cold start"


def _block(run: Run, arm: str) -> MeasuredBlock:
    for block in measured(run):
        if block.facts.arm == arm:
            return block
    raise RunUnreadable(f"{run.id} was cut off before its {arm} was measured")


def moments(run: Run, arm: str, width_s: float = 0.05) -> pd.DataFrame:
    """Short spans of one block, by when the requests were asked for.

    second: float, the middle of the span. requests: int. p50_ms, max_ms: float, latency; service_max_ms: float,
    the same without waiting for a connection. They are NaN in spans in which nothing was asked for.
    """
    found = []
    for span, rows in _block(run, arm).spans(width_s, asked=True):
        latency, service = rows.right("latency"), rows.right("service")
        if len(latency):
            figures = (float(np.median(latency)), float(latency.max()), float(service.max()))
            found.append((span, len(latency), *figures))
    frame = pd.DataFrame(found, columns=["span", "requests", "p50_ms", "max_ms", "service_max_ms"]).set_index("span")
    frame = frame.reindex(range(int(frame.index.max()) + 1)) if len(frame) else frame
    frame["requests"] = frame["requests"].fillna(0).astype(np.int64)
    frame.insert(0, "second", (frame.index + 0.5) * width_s)
    return frame.reset_index(drop=True)


def slower(run: Run, arm: str, than_ms: float) -> int:
    """How many correct answers of one block took longer than this."""
    return sum(int((rows.right("latency") > than_ms).sum()) for rows in _block(run, arm).rows())


def averaged(run: Run, arm: str) -> pd.DataFrame:
    """What becomes of a p99 when the p99s of spans are averaged instead of pooling their requests.

    One row per width: span_s: float. averaged_ms: float, the mean of the spans' p99. pooled_ms: float, the p99 of all
    requests, the same in every row.
    """
    block, rows = _block(run, arm), []
    (pooled_ms,) = percentiles([block], {"latency": [99]})["latency"]
    for width_s in (0.1, 0.25, 0.5, 1.0):
        spans = (span.right("latency") for _, span in block.spans(width_s, asked=True) if span.ok.any())
        averaged_ms = float(np.mean([percentile(latency, 99) for latency in spans]))
        rows.append({"span_s": width_s, "averaged_ms": averaged_ms, "pooled_ms": pooled_ms})
    return pd.DataFrame(rows)


def stall(run: Run, arm: str = OPEN) -> tuple[float, float] | None:
    """When the server stalled in a block, in seconds of its measured part; None if it did not."""
    facts = _block(run, arm).facts
    for event in run.events_of(Stall):
        if facts.warm_until_ns <= event.from_ns < facts.to_ns:
            begin, end = ((at - facts.warm_until_ns) / 1e9 for at in (event.from_ns, event.to_ns))
            return begin, end
    return None


def self_comparisons(run: Run, metric: str = "requests_per_s") -> pd.DataFrame:
    """One row per comparison of the server with itself: the difference and its 95 % interval, by `compare.paired`.

    The difference is the mean (geometric) of the pairs' ratios, less one.

    comparison: int. relative, relative_low, relative_high: float, shares. n: int, pairs. differs: bool, the interval
    leaves zero out, which is wrong: there is no difference.
    """
    sides = {arm: blocks for _, arm, blocks in groups(run) if arm in SELF}
    size = run.parameter("pairs", int)
    comparisons = min(len(blocks) for blocks in sides.values()) // size if len(sides) == 2 else 0
    rows = []
    for i in range(comparisons):
        before, after = (blocks[i * size : (i + 1) * size] for blocks in sides.values())
        (row,) = compare.paired(before, after, [metric])
        rows.append({"comparison": i, **row, "differs": row["relative_low"] > 0 or row["relative_high"] < 0})
    return pd.DataFrame(rows, columns=["comparison", "metric", *compare.FIELDS, "differs"])


deprecation.names(__name__)
