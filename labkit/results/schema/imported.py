"""Blocks of measurements that labkit did not make: a table of requests, or another load generator's log."""

import math
from typing import Any

import numpy as np
from pydantic import Field

from labkit.results.schema.blocks import LoadBlock

IMPORTED = "imported"
"""The experiment name recorded for imported runs."""
RECORDING = "recording"
"""The experiment name recorded for runs of `labkit.record`: labkit's samples, and another load generator's requests."""


class ImportedBlock(LoadBlock):
    """The imported requests of one workload, arm and round. Times are ns since the first request began.

    In a recording, times are ns since the run started, and a block without requests covers the whole recording.
    """

    generator_cpu_percent: float = math.nan
    pool_busy_fraction: float = math.nan
    nodes: list[str] = []
    connections: dict[str, int] = {}
    files: list[str] = []  # the names of the source files
    cut: bool = False  # whether the block is a time window of a longer recording
    cut_from: int = Field(default=0, ge=0)  # how many recordings the arm's time windows come from; 0 if not recorded
    unpaired: bool = False  # whether the arm's rounds do not match the baseline's, and so are compared without pairing
    one_in: float = Field(1.0, ge=1)  # sampling ratio of the log: one in this many requests was recorded
    paced: bool = False  # whether the log shows that requests were sent at a target rate (open loop)
    waits_recorded: bool = False  # If false, the log has no wait times, and wait_ns is -1.
    errors_recorded: bool = True  # If false, the log does not record which requests failed.
    # Metric (such as `latency`) -> why this log cannot show whether a threshold on that metric is met.
    undecided: dict[str, str] = {}
    doubts: list[str] = []  # warnings about the reliability of the log's measurements
    remarks: list[str] = []  # notes on how the log was parsed and what was left out
    log_problem: str = ""  # recordings only: why the requests of the log could not be used

    @property
    def sample_weight(self) -> float:
        return self.one_in

    @property
    def has_queue_wait_data(self) -> bool:
        return self.waits_recorded

    @property
    def has_error_data(self) -> bool:
        return self.errors_recorded

    def explain_inconclusive_threshold(self, figure: str) -> str:
        return self.undecided.get(figure, "")

    def throughput_weights(self, start_ns: Any, latency_ns: Any) -> Any:
        return self.completed_mask(start_ns, latency_ns) * self.one_in

    def scheduled_mask(self, start_ns: Any, latency_ns: Any) -> Any:
        """Return a mask that selects every request, because the import has already assigned each to its block."""
        return np.ones_like(start_ns + latency_ns, dtype=bool)
