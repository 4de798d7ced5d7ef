"""The request recorder loses nothing between its buffer and the Parquet file."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit.loadgen.generator import records
from labkit.loadgen.generator.live_stats import LiveStatsReader, LiveStatsWriter
from labkit.results.parquet import ParquetFileWriter, RunTables
from labkit.results.schema import OUTCOMES

record = st.tuples(
    st.integers(0, 2**60),
    st.integers(0, 2**40),
    st.integers(0, 2**40),
    st.integers(0, 2**31 - 1),
    st.sampled_from(["", "57P01", "08006", records.DEADLINE_EXCEEDED]),
    st.integers(0, 2),
    st.integers(0, 2),
)
NODES = ["pg1", "pg2", "pg3"]


@given(rows=st.lists(record, min_size=1, max_size=60), flushes=st.sets(st.integers(0, 60)))
def test_records_round_trip_regardless_of_flush_points(
    rows: list[tuple[int, int, int, int, str, int, int]],
    flushes: set[int],
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    folder = tmp_path_factory.mktemp("run")
    with ParquetFileWriter(folder / "ops" / "part.parquet", "ops") as writer:
        recorder = records.RequestRecorder(writer, block=7, nodes=NODES)
        for i, row in enumerate(rows):
            recorder.add(*row)
            if i in flushes:
                recorder.flush()
        recorder.flush()
    frame = RunTables(folder).read_table("ops")
    back = list(
        zip(
            *(frame[name] for name in ("start_ns", "wait_ns", "latency_ns", "rows", "sqlstate", "node", "outcome")),
            strict=True,
        )
    )
    assert back == [(*row[:5], NODES[row[5]], OUTCOMES[row[6]]) for row in rows]
    assert set(frame["block"]) == {7}
    assert recorder.flushed_rows == len(rows)


def test_requests_flushed_after_the_window_count_once_it_is_extended():
    recorder = records.RequestRecorder(None, block=0, nodes=NODES)
    recorder.window = (0, 10)
    for start_ns in range(30):
        recorder.add(start_ns, 0, 0, 1, "", 0, records.OK)
    recorder.flush()
    assert recorder.measured == 10
    recorder.window = (0, 25)
    assert recorder.measured == 25


def test_full_buffer_flushes_automatically_and_counts_the_measured_window(tmp_path: Path) -> None:
    with ParquetFileWriter(tmp_path / "ops" / "part.parquet", "ops") as writer:
        recorder = records.RequestRecorder(writer, block=0, nodes=NODES)
        recorder.window = (1000, 2000)
        n = recorder.limit // recorder.record_size
        for i in range(n):
            recorder.add(i, 1, 3, 1, "", 0, records.OK)  # answered at i + 3, busy for 2
        assert recorder.offset == 0
    assert recorder.measured == 1000
    assert recorder.busy_ns == 2000


def test_connection_busy_time_is_clipped_to_the_measured_window(tmp_path: Path) -> None:
    with ParquetFileWriter(tmp_path / "ops" / "part.parquet", "ops") as writer:
        recorder = records.RequestRecorder(writer, block=0, nodes=NODES)
        recorder.window = (1000, 2000)
        for start, wait, latency in ((0, 0, 500), (900, 50, 250), (1500, 400, 800), (800, 0, 5000), (1990, 100, 200)):
            recorder.add(start, wait, latency, 1, "", 0, records.OK)
        recorder.flush()
    assert recorder.busy_ns == 0 + 150 + 100 + 1000 + 0


def test_take_new_records_returns_each_record_once(tmp_path: Path) -> None:
    with ParquetFileWriter(tmp_path / "ops" / "part.parquet", "ops") as writer:
        recorder = records.RequestRecorder(writer, block=0, nodes=NODES, keep_fresh=True)
        seen: list[np.ndarray] = []
        for i in range(10):
            recorder.add(i, 0, 1, 1, "", 0, records.OK)
            if i == 4:
                seen.append(recorder.take_new_records())
            if i == 6:
                recorder.flush()
        seen.append(recorder.take_new_records())
        assert [list(part["start_ns"]) for part in seen] == [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]


def test_parquet_file_is_invisible_to_readers_until_its_writer_closes(tmp_path: Path) -> None:
    writer = ParquetFileWriter(tmp_path / "ops" / "part.parquet", "ops")
    recorder = records.RequestRecorder(writer, block=0, nodes=NODES)
    recorder.add(1, 0, 1, 1, "", 0, records.OK)
    recorder.flush()
    assert not RunTables(tmp_path).has_table("ops")
    writer.close()
    assert len(RunTables(tmp_path).read_table("ops")) == 1


def test_live_percentiles_include_timeouts_but_no_other_failures(tmp_path: Path) -> None:
    recorder = records.RequestRecorder(None, block=0, nodes=NODES, keep_fresh=True)
    writer = LiveStatsWriter(tmp_path / "live.jsonl", recorder)
    writer.write_if_due(10**9)
    recorder.add(0, 0, 10**6, 1, "", 0, records.OK)
    recorder.add(0, 0, 10**9, 0, records.DEADLINE_EXCEEDED, 0, records.FAIL)
    recorder.add(0, 0, 5 * 10**9, 0, "57P01", 0, records.FAIL)
    writer.write_if_due(2 * 10**9)
    (second,) = LiveStatsReader([tmp_path / "live.jsonl"]).read_stats_by_second().values()
    assert (second.ok, second.errors) == (1, 2)
    assert [second.percentile_ms(0.5), second.percentile_ms(0.99)] == pytest.approx([1, 1000], rel=0.02)
