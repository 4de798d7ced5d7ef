"""The results of the reference report, the homework report that labkit reproduces.

They are stored in data/reference/original_report.csv, and labkit's runs are compared with them.
"""

import functools
import io

import pandas as pd

from labkit._internal import paths
from labkit._internal.names import SEARCH_USERS
from labkit.analysis.frames.search_hit_ratio import get_hit_ratio
from labkit.errors import RunUnreadable
from labkit.results.store import Run

_LATENCY_COLUMNS = {
    "mean": "mean_ms",
    "p50": "p50_ms",
    "p90": "p90_ms",
    "p95": "p95_ms",
    "p99": "p99_ms",
    "max": "max_ms",
}

_MISSING_COLUMNS = ("service_p50_ms", "service_p99_ms", "dropped", "offered_per_s")


def reference(run: Run | None = None) -> pd.DataFrame:
    """Return the read-test results of the reference report, the homework report that labkit reproduces.

    There is one row per workload and arm, with its throughput, latencies and errors.

    The frame is empty for a run on attached servers, because in the reference report all servers shared one machine.
    The report's searches matched no rows, so they are omitted for a run whose searches have hits.

    Latency is k6's `http_req_duration`, which includes an HTTP backend between user and database. p99_ms is NaN,
    because k6's default summary lacks it. Each arm ran only once, so there is no confidence interval. Raises
    RunUnreadable if data/reference/original_report.csv is missing.
    """
    if run is not None and run.record.provider == "attach":
        return reference().iloc[:0]
    if run is not None and get_hit_ratio(run):
        results = reference()
        return results[results["workload"] != SEARCH_USERS]
    file = paths.reference_data_folder() / "original_report.csv"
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
            name: float(values.get(("http_req_duration", stat), float("nan")))
            for stat, name in _LATENCY_COLUMNS.items()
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
                **dict.fromkeys(_MISSING_COLUMNS, float("nan")),
            }
        )
    return pd.DataFrame(rows)
