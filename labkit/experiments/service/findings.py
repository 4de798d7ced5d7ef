"""What a run through a service shows: what replicas and more processes change, and how the pools are used."""

from __future__ import annotations

import pandas as pd

from labkit._internal import deprecation
from labkit._internal.names import several
from labkit.analysis import frames
from labkit.analysis.frames import searches, service
from labkit.analysis.frames.rows import each, matching
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import instead, number
from labkit.experiments.service.attribution import change_of
from labkit.results.store import Run

headline = frames.headline
differences = compare.arms
validity = frames.validity

PRIMARY, REPLICAS = compare.ARMS
_OF_PROCESSES = {
    "against one process": (several(PRIMARY), PRIMARY),
    "replicas behind them": (several(REPLICAS), several(PRIMARY)),
}


def table(run: Run) -> pd.DataFrame:
    """The figures of the two arms through the service, beside the original report's."""
    return tables.headline(run, compare.ARMS)


def through(frame: pd.DataFrame) -> pd.DataFrame:
    """The rows of a frame of the two arms through the service, which are the original report's."""
    return frame[frame["arm"].isin(compare.ARMS)].reset_index(drop=True)


def resources(run: Run) -> pd.DataFrame:
    """`frames.resources` of these two, with how long requests waited for a connection: metric acquire_ms."""
    usage = through(frames.resources(run))
    return pd.concat([usage, service.acquire_times(usage)], ignore_index=True)


def replicas(run: Run) -> pd.DataFrame:
    """The rows of `compare.arms` that tell what replicas changed through the service."""
    return matching(compare.arms(run), arm=REPLICAS, against=PRIMARY)


def processes(run: Run) -> pd.DataFrame:
    """What several processes of the service changed in requests/s, and what replicas changed behind them, to read."""
    rows: dict[str, dict[str, str]] = {}
    for what, (arm, against) in _OF_PROCESSES.items():
        for row in each(matching(compare.arms(run, ["requests_per_s"]), arm=arm, against=against)):
            cells = rows.setdefault(searches.label(run, row.workload), {})
            if row.against == PRIMARY:
                cells |= {"one process, requests/s": number(row.baseline), its_processes(run): number(row.other)}
            cells[what] = change_of(row)
    if not rows:
        return instead("several processes", "not tried")
    return pd.DataFrame.from_dict(rows, orient="index")


def its_processes(run: Run) -> str:
    """`4 processes`: those of the service in the arms that have several."""
    return f"{run.parameter('service_processes', int)} processes"


def pools(run: Run) -> pd.DataFrame:
    """Little's law for every pool: throughput × mean time = connections in use, and = requests that wait for one."""
    found = through(service.pools(run))
    if found.empty:
        return instead("pools", "the pools were not sampled")
    columns = {
        "queries/s": found["queries_per_s"].map(number),
        "ms a query": found["query_ms"].map(number),
        "in use by the law": found["busy"].map(number),
        "in use, seen": found["in_use"].map(number),
        "open": found["size"].map(number),
        "ms of waiting": found["acquire_ms"].map(number),
        "waiting by the law": found["queued"].map(number),
        "waiting, seen": found["waiting"].map(number),
    }
    return tables.by_arm(found, columns, "node")


deprecation.names(__name__)
