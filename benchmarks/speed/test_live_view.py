"""The CPU that the live view takes."""

import time
from pathlib import Path

import numpy as np

from labkit.loadgen.generator import live_view
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.live_stats import LiveStatsWriter
from labkit.loadgen.generator.records import OK, RequestRecorder
from labkit.results.parquet import ParquetFileWriter
from labkit.results.schema import BlockSchedulePosition


def test_the_live_view_costs_less_than_two_percent_of_a_core(tmp_path: Path) -> None:
    """Writing, reading and rendering one second of 40,000 requests takes under 20 ms of CPU."""
    rng = np.random.default_rng(0)
    path = tmp_path / "live.jsonl"
    shown: list[object] = []
    view = live_view.LiveView(tmp_path, lambda picture, **_: shown.append(picture) or FakeDisplayHandle(shown))
    spent = []
    with ParquetFileWriter(tmp_path / "ops" / "part.parquet", "ops") as writer:
        recorder = RequestRecorder(writer, 0, ["pg1"], keep_fresh=True)
        writes = LiveStatsWriter(path, recorder)
        view.begin_block(
            BlockSchedulePosition(workload="get-user", arm="primary-only", round=0), ClosedLoop(1000), [path]
        )
        for second in range(1, 121):
            for latency in rng.gamma(20, 1e6, 400).astype(int).tolist() * 10:
                recorder.add(second * 10**9, 0, latency, 1, "", 0, OK)
            copies = recorder.take_new_records()
            recorder._unseen = [np.tile(copies, 10)]
            began = time.process_time()
            writes.write_if_due(second * 10**9)
            view._shown_at = 0.0
            view.update()
            str(shown[-1]._repr_html_())  # type: ignore[attr-defined]
            spent.append(time.process_time() - began)
    assert len(view._blocks[-1].seconds) >= 118
    assert np.median(spent[60:]) < 0.02


class FakeDisplayHandle:
    def __init__(self, shown: list[object]) -> None:
        self.update = shown.append
