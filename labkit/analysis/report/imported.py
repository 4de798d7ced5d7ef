"""What other load generators measured, in one table with runs of labkit's and the original report's figures."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal import paths
from labkit.analysis import frames
from labkit.analysis.frames import requests
from labkit.analysis.frames.recorded import MeasuredBlock
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import arm_words
from labkit.errors import RunUnreadable
from labkit.results.k6 import Iterations
from labkit.results.schema import LoadBlock, Reported
from labkit.results.store import Run, RunStore, read_run

_SAME_QUESTION = ("service", "read-scaling")


def beside(tests: Mapping[str, Reported], workload: str, runs: Sequence[Run]) -> pd.DataFrame:
    """One row per test, then per arm of each run, then per arm of the original report; for one workload.

    Of a run through a service only its two arms: the others tell of pool sizes, policies and the way past the service.

    source: str, the test's name, the run's id or `original`. arm: str, "" for a test. counted: str, `requests`, or
    `iterations` for a test without HTTP. The others are those of `frames.headline`, NaN where they are unknown.
    """
    rows: list[Any] = [
        {"source": name, "arm": "", "counted": "iterations" if isinstance(test, Iterations) else "requests"}
        | _figures(test)
        for name, test in tests.items()
    ]
    known = [(run.id, _of_users(run)) for run in runs] + [("original", frames.reference())]
    for source, found in known:
        mine = found[found["workload"] == workload]
        rows += mine.assign(source=source, counted="requests").to_dict("records")
    return pd.DataFrame(rows, columns=["source", "arm", *tables.FIGURES, "counted"])


def _of_users(run: Run) -> pd.DataFrame:
    found = frames.headline(run)
    return found[found["arm"].isin(compare.ARMS)] if run.experiment == "service" else found


def table(found: pd.DataFrame) -> pd.DataFrame:
    """`beside` to read: a column for each of its rows."""
    read = pd.DataFrame(tables.figures(found, *tables.FIGURES))
    arms = [arm_words(arm) if arm else "" for arm in found["arm"]]
    arms = ["(iterations)" if what == "iterations" else arm for arm, what in zip(arms, found["counted"], strict=True)]
    return read.set_axis(pd.MultiIndex.from_arrays([found["source"], arms])).rename_axis([None, None]).transpose()


def newest(workload: str) -> Run | None:
    """The newest complete run that asked the original report's question of this workload, one's own before the samples;
    None if there is none."""
    for root in (paths.runs(), paths.sample_runs()):
        for path in reversed(list(RunStore(root).paths())):
            if path.parent.name in _SAME_QUESTION:
                with contextlib.suppress(RunUnreadable):  # `labkit runs` says why
                    run = read_run(path)
                    if run.status == "complete" and any(b.workload == workload for b in run.blocks_of(LoadBlock)):
                        return run
    return None


def _figures(test: Reported) -> dict[str, Any]:
    """As of a block of labkit's, of which nothing else is known."""
    facts = LoadBlock(
        block=0,
        workload="",
        arm="",
        round=0,
        from_ns=0,
        warm_until_ns=0,
        to_ns=round(1e9 * test.measured_s),
        requests=test.requests,
        generator_cpu_percent=math.nan,
        pool_busy_fraction=math.nan,
        nodes=[],
        connections={},
        reported=test,
    )
    block = MeasuredBlock(facts, begins_s=0.0)
    block.report(test)
    known = requests.figures([block])
    return {name: known[name] for name in tables.FIGURES}
