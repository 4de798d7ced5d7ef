"""The tables of a run as a replay needs them: who confirmed which rows, who lacked which, and the positions."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pandas as pd

from labkit.analysis.replay.facts import Confirmed, NodeSample, numbers
from labkit.results.store import Run


def confirmed(writes: pd.DataFrame, present: np.ndarray | None = None) -> dict[str, Confirmed]:
    """The acknowledged rows of a ledger, by node; with the keys that are `present` somewhere, those that are not."""
    found = {}
    for node, mine in writes[writes["outcome"] == "ok"].sort_values("done_ns").groupby("node", observed=True):
        rows = numbers(mine["rows"])
        sent, done = (np.repeat(numbers(mine[name]), rows) for name in ("intent_ns", "done_ns"))
        if present is not None:
            keys = np.repeat(numbers(mine["key"]) - (np.cumsum(rows) - rows), rows) + np.arange(len(done))
            lacking = ~np.isin(keys, present)
            sent, done = sent[lacking], done[lacking]
        found[str(node)] = Confirmed(sent, done)
    return found


def spread(spans: Iterable[tuple[str, int, int, int]]) -> dict[str, Confirmed]:
    """Rows at even distances, where only this is known: node, the first and the last time, how many."""
    times: dict[str, list[np.ndarray]] = {}
    for node, first_ns, last_ns, rows in spans:
        times.setdefault(node, []).append(np.linspace(last_ns, first_ns, max(rows, 0)).round())
    done = {node: np.sort(numbers(np.concatenate(parts))) for node, parts in times.items()}
    return {node: Confirmed(each, each) for node, each in done.items()}


def samples(run: Run, block: int) -> dict[str, list[NodeSample]]:
    """The answers of each node, in order; empty if the run has none of that block."""
    found: dict[str, list[NodeSample]] = {}
    if not run.has("positions", block):
        return found
    columns = ["node", "asked_ns", "t_ns", "role", "timeline", "streams", "waits_for"]
    lsns = ["received", "replayed", "flushed", "inserted"]
    table = run.table("positions", [*columns, *lsns], block).sort_values("asked_ns", kind="stable")
    for node, asked_ns, t_ns, role, line, streams, waits_for, *at in table.itertuples(index=False, name=None):
        mine = found.setdefault(node, [])
        # One that streams and names no timeline may not say it to this user: it can be any by now.
        timeline = line if line > 0 else mine[-1].timeline if mine and not streams else None
        received, replayed, flushed, inserted = at
        mine.append(
            NodeSample(asked_ns, t_ns, role, timeline, received, replayed, flushed, inserted, bool(streams), waits_for)
        )
    return found
