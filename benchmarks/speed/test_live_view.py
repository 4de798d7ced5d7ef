"""The CPU time that the live view takes in the load generator and the kernel. `pytest -s` prints the figures."""

import functools
import json
import time
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pytest
import zmq
from jupyter_client.session import Session

from labkit.kit.measuring.live_display import read_cluster_activity
from labkit.kit.measuring.live_view import LiveView
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.live_history import LiveHistory
from labkit.loadgen.generator.live_stats import LiveStatsWriter
from labkit.loadgen.generator.records import FAIL, OK, RequestRecorder
from labkit.metrics.host_probes import HostProbe
from labkit.metrics.sampler import Sampler
from labkit.results.schema import BlockSchedulePosition

NODES, CONTAINERS = ["pg1", "pg2", "pg3"], [f"service-{number}" for number in range(10)]
AGES_S = (120, 3600, 6 * 3600)


class SimulatedLoad:
    """A load of 40,000 requests a second, with errors and widely spread latencies, that has run for `age_s`."""

    def __init__(self, path: Path, age_s: int, socket: zmq.Socket[bytes]) -> None:
        self.now_s, self.chart = 1, ""
        self._socket, self._session, self._probe = socket, Session(), HostProbe()
        self._recorder = RequestRecorder(None, 0, NODES, keep_fresh=True)
        for index, latency in enumerate(np.random.default_rng(0).lognormal(16, 1, 40_000).astype(int).tolist()):
            self._recorder.add(0, 0, latency, 1, "" if index % 10 else "LK500", 0, OK if index % 10 else FAIL)
        self._records = self._recorder.take_new_records()
        self._writer, self._sampler = (
            LiveStatsWriter(path, self._recorder),
            Sampler([], MagicMock(epoch_ns=0), cpu_only=True),
        )
        activity = functools.partial(read_cluster_activity, self._sampler, NODES, CONTAINERS, [(age_s, "kill pg1")])
        view = LiveView(lambda *_, **__: self, activity)
        view.reserve_output()
        self._history = LiveHistory(path.parent, view.redraw)
        self._history.begin_block(BlockSchedulePosition(workload="api", arm="api", round=0), ClosedLoop(1000), [path])
        self.measure_next_second()
        self.measure_next_second()
        line = json.loads(path.read_text())
        with path.open("a") as file:
            while self.now_s < age_s:
                self._advance_clock()
                classes = line["classes"] if self.now_s > age_s - 600 else {"800": line["ok"]}  # for a faster setup
                file.write(json.dumps(line | {"second": self.now_s, "classes": classes}) + "\n")
        self.measure_next_second()  # reads the backlog

    def _advance_clock(self) -> None:
        self.now_s += 1
        readings = [(name, "cpu_seconds_total", 0.3 * self.now_s) for name in (*NODES, *CONTAINERS)]
        self._sampler._store_result(self._probe, self.now_s * 10**9, readings)

    def update(self, output: Any) -> None:
        """Serialize, sign and send the chart, as a kernel does."""
        self.chart = output._repr_html_()
        self._session.send(self._socket, "comm_msg", {"value": self.chart})

    def measure_next_second(self) -> float:
        """Return the CPU seconds taken to write, read, render and send one second's statistics."""
        self._advance_clock()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "monotonic", lambda: self.now_s)
            began = time.process_time()
            self._recorder._unseen = [self._records.copy()]
            self._writer.write_if_due(self.now_s * 10**9)
            self._history.update()
            return time.process_time() - began


def test_the_live_view_costs_at_most_three_percent_of_a_core_at_any_age(tmp_path: Path) -> None:
    with zmq.Context() as context, context.socket(zmq.PUB) as socket:
        loads = [SimulatedLoad(tmp_path / f"{age_s}.jsonl", age_s, socket) for age_s in AGES_S]
        # Interleave the loads, so that a change in the machine's speed affects all alike.
        cores = np.mean([[load.measure_next_second() for load in loads] for _ in range(40)], axis=0)
    for age_s, load, cost in zip(AGES_S, loads, cores, strict=True):
        print(f"after {age_s:,} s: {cost:.2%} of a core, {len(load.chart):,} characters")
        assert load.chart.count("<polyline") == 4 + len(NODES) + 5
    assert max(cores) <= 0.03
    assert cores[-1] < 1.25 * cores[0]
