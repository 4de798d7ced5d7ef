"""Per-second statistics of a running load: the load generator appends them to a file, and a notebook reads them.

Latencies are sent as histograms with buckets 2 % wide, so that shards can be pooled without averaging percentiles.
"""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from labkit.loadgen.generator.records import SUCCESS_CODE, RequestRecorder

_SECOND_NS = 1_000_000_000
_LOG_BUCKET_WIDTH = np.log(1.02)


class LiveStatsWriter:
    """Appends one JSON line per second to a file, with the fields of `PerSecondStats`."""

    def __init__(self, path: Path | None, recorder: RequestRecorder) -> None:
        self._path, self._recorder = path, recorder
        self._next_ns = self._written_ns = 0

    def write_if_due(self, now: int) -> None:
        """Write a line if a new second has begun. `now` is this machine's monotonic time in ns."""
        if self._path is None or now < self._next_ns:
            return
        new_records = self._recorder.take_new_records()
        if self._next_ns:
            is_success = new_records["ended"] == SUCCESS_CODE  # Filter single columns: whole records copy slowly.
            latencies = new_records["latency_ns"][is_success]
            timed_ns = new_records["latency_ns"][self._recorder.select_timed(new_records)]
            bucket = (np.log(np.maximum(timed_ns, 1)) / _LOG_BUCKET_WIDTH).astype(np.int64)
            buckets, counts = np.unique(bucket, return_counts=True)
            line = {
                "second": now // _SECOND_NS,
                "ok": len(latencies),
                "errors": len(new_records) - len(latencies),
                "sqlstates": self._recorder.count_errors(new_records),
                "span_s": (now - self._written_ns) / _SECOND_NS,
                "classes": dict(zip(map(str, buckets.tolist()), counts.tolist(), strict=True)),
                "latency_ns": int(latencies.sum()),
                "wait_ns": int(new_records["wait_ns"][is_success].sum()),
                "nodes": np.bincount(new_records["node"][is_success]).tolist(),
            }
            with self._path.open("a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")
        self._next_ns, self._written_ns = (now // _SECOND_NS + 1) * _SECOND_NS, now


@dataclass
class PerSecondStats:
    """The statistics of one second of a load, summed over all shards."""

    ok: int = 0
    errors: int = 0
    classes: Counter[int] = field(default_factory=Counter)
    """The latency histogram: the number of requests that succeeded or timed out, by bucket index."""
    latency_ns: int = 0
    """The total latency of the successful requests. `wait_ns` is the part spent waiting for a connection."""
    wait_ns: int = 0
    nodes: Counter[int] = field(default_factory=Counter)
    """The number of successful requests by target index."""
    span_s: float = 1.0
    """The time that the counts cover. A load's first second is shorter, and a generator may write its line late."""
    _percentiles_ms: dict[tuple[float, int], float] = field(default_factory=dict, init=False, repr=False, compare=False)

    def count_slower_than(self, latency_ms: float) -> int:
        """Return how many requests of the histogram took longer than `latency_ms`."""
        return sum(
            count for bucket, count in self.classes.items() if np.exp(_LOG_BUCKET_WIDTH * bucket) > 1e6 * latency_ms
        )

    def percentile_ms(self, q: float) -> float:
        """Return the q-quantile (0 to 1) of the latency histogram, or NaN if it is empty."""
        key = q, self.ok + self.errors  # the counts change when another shard's line arrives
        if key not in self._percentiles_ms:
            self._percentiles_ms[key] = self._compute_percentile_ms(q)
        return self._percentiles_ms[key]

    def _compute_percentile_ms(self, q: float) -> float:
        rank, cumulative = q * self.classes.total(), 0
        for bucket, count in sorted(self.classes.items()):
            cumulative += count
            if cumulative >= rank:
                return float(np.exp(_LOG_BUCKET_WIDTH * (bucket + 0.5)) / 1e6)
        return float("nan")


class LiveStatsReader:
    """Incrementally reads the statistics files of a load's shards, and keeps the last `window_s` seconds."""

    def __init__(self, paths: Iterable[Path], window_s: float = math.inf) -> None:
        self.error_totals = Counter[str]()
        """The number of unsuccessful requests since the load began, by SQLSTATE."""
        self._window_s = window_s
        self._offsets = dict.fromkeys(paths, 0)
        self._seconds: defaultdict[int, PerSecondStats] = defaultdict(PerSecondStats)

    def read_stats_by_second(self) -> dict[int, PerSecondStats]:
        """Return the statistics of the completed seconds in order, keyed by the second of the monotonic clock."""
        for path, offset in self._offsets.items():
            if not path.exists():
                continue
            with path.open("rb") as file:
                file.seek(offset)
                new_bytes = file.read()
            complete_lines = new_bytes[: new_bytes.rfind(b"\n") + 1]
            self._offsets[path] = offset + len(complete_lines)
            for line in complete_lines.splitlines():
                stats = json.loads(line)
                second = self._seconds[stats["second"]]
                second.ok += stats["ok"]
                second.errors += stats["errors"]
                second.classes.update({int(bucket): count for bucket, count in stats["classes"].items()})
                second.latency_ns += stats["latency_ns"]
                second.wait_ns += stats["wait_ns"]
                second.nodes.update(dict(enumerate(stats["nodes"])))
                second.span_s = stats.get("span_s", 1.0)
                self.error_totals.update(stats.get("sqlstates", {}))
        cutoff = max(self._seconds, default=0) - self._window_s
        for expired in [key for key in self._seconds if key <= cutoff]:
            del self._seconds[expired]
        return dict(sorted(self._seconds.items()))
