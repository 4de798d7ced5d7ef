"""The figures that the lab compares itself with."""

from __future__ import annotations

import functools
import io

import pandas as pd

from labkit._internal import paths
from labkit._internal.names import SEARCH_USERS
from labkit.analysis.frames.searches import hit_ratio
from labkit.errors import RunUnreadable
from labkit.results.store import Run

_LATENCY = {"mean": "mean_ms", "p50": "p50_ms", "p90": "p90_ms", "p95": "p95_ms", "p99": "p99_ms", "max": "max_ms"}

_UNKNOWN = ("service_p50_ms", "service_p99_ms", "dropped", "offered_per_s")


def reference(run: Run | None = None) -> pd.DataFrame:
    """The original report's read tests in the shape of `headline`: one row per workload and arm.

    No rows for a run on attached servers: what it says is about one machine that all servers share.
    Its searches found nobody, so they are not shown beside searches with hits.

    Its latency is k6's `http_req_duration`: an HTTP backend between the user and the database. k6's default
    summary holds no p99, so p99_ms is NaN. Each arm was run once, so there is no interval either.
    Raises RunUnreadable if data/reference/original_report.csv is missing.
    """
    if run is not None and run.record.provider == "attach":
        return reference().iloc[:0]
    if run is not None and hit_ratio(run):
        every = reference()
        return every[every["workload"] != SEARCH_USERS]
    file = paths.reference() / "original_report.csv"
    try:
        content = file.read_bytes()
    except OSError as error:
        raise RunUnreadable(f"the original report's figures cannot be read from {file}: {error}") from error
    return _parse_read_tests(content).copy()


@functools.lru_cache(maxsize=1)
def _parse_read_tests(content: bytes) -> pd.DataFrame:
    figures = pd.read_csv(io.BytesIO(content))
    read_tests = figures[figures["metric"].isin(["http_reqs", "http_req_duration", "checks"])]
    rows = []
    for (workload, arm), group in read_tests.groupby(["workload", "arm"], sort=False):
        values = group.set_index(["metric", "stat"])["value"]
        latency = {
            name: float(values.get(("http_req_duration", stat), float("nan"))) for stat, name in _LATENCY.items()
        }
        rows.append(
            {
                "workload": workload,
                "arm": arm,
                "measured_s": values["http_reqs", "count"] / values["http_reqs", "rate"],
                "requests": int(values["http_reqs", "count"]),
                "requests_per_s": float(values["http_reqs", "rate"]),
                **latency,
                "errors": int(values["checks", "failed"]),
                **dict.fromkeys(_UNKNOWN, float("nan")),
            }
        )
    return pd.DataFrame(rows)
