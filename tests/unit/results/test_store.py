"""Run directories: lookup, reading and writing parts, and errors for damaged runs."""

import contextlib
import re
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.synthetic_runs import edit

from labkit.errors import RunNotFound, RunUnreadable
from labkit.results.parquet import ParquetFileWriter
from labkit.results.store import Run, RunStore

OPS = {
    "block": [0, 0],
    "node": ["pg1", "pg2"],
    "start_ns": [10, 20],
    "wait_ns": [1, 2],
    "latency_ns": [5, 6],
    "outcome": ["ok", "fail"],
    "sqlstate": ["", "57P01"],
    "rows": [1, 0],
}


FIRST_WRITE = f"""
import sys
from pathlib import Path
import numpy as np
import labkit.loadgen.generator.engine
from labkit.results.layout import Table, View
from labkit.results.parquet import SCHEMAS, ParquetFileWriter, RunTables
rows = {OPS!r}
with ParquetFileWriter(Path(sys.argv[1]), "ops") as writer:
    known = set(sys.modules)
    writer.write({{name: np.array(values) if isinstance(values[0], int) else values for name, values in rows.items()}})
    print(sorted(set(sys.modules) - known | {{"pandas"}} & set(sys.modules)))
"""


@pytest.mark.parametrize(
    "read", [lambda run: run.table("ops"), lambda run: list(run.iter_table_batches("ops", ["rows"]))]
)
def test_parquet_file_with_wrong_columns_is_reported_with_its_path_and_columns(
    store: RunStore, read: Callable[[Run], object]
) -> None:
    run = store.create("read-scaling", {})
    with run.open_table_writer("ops", "a") as writer:
        writer.write(OPS)
    file = run.path / "ops" / "a.parquet"
    frame = pd.read_parquet(file)
    frame.drop(columns=["block", "outcome"]).astype({"rows": "float64"}).to_parquet(file)
    with pytest.raises(RunUnreadable) as caught:
        read(run)
    message = str(caught.value)
    assert str(file) in message
    assert re.search("block is missing.*outcome is missing", message)
    assert re.search("rows.*double, not int32", message)


@pytest.fixture
def store(tmp_path: Path) -> RunStore:
    return RunStore(tmp_path / "runs")


@pytest.mark.slow
def test_writing_the_first_row_group_imports_no_modules(tmp_path: Path) -> None:
    """The write happens under load, where an import (above all of pandas) would stall every user."""
    words = [sys.executable, "-c", FIRST_WRITE, str(tmp_path / "part.parquet")]
    assert subprocess.check_output(words, text=True, timeout=60).strip() == "[]"


def test_run_is_found_by_id_suffix_path_or_latest(store: RunStore) -> None:
    first = store.create("read-scaling", {"vus": 1})
    second = store.create("failover", {"vus": 2})
    for name in (first.id, first.path.name, first.path.name[-6:], first.path, "read-scaling/latest"):
        assert store.open(name).id == first.id
    assert {path.name for path in store.paths()} == {first.path.name, second.path.name}
    assert store.latest("failover").id == second.id
    assert (first.path.parent / "latest").resolve() == first.path


def test_table_concatenates_all_its_parquet_files(store: RunStore) -> None:
    run = store.create("read-scaling", {})
    for part in ("a", "b"):
        with run.open_table_writer("ops", part) as writer:
            writer.write(OPS)
    assert len(run.table("ops")) == 4, "the writer can read a part before its block has ended"
    run.set_status("measured")
    frame = store.open(run.id).table("ops")
    assert list(frame["start_ns"]) == [10, 20, 10, 20]
    assert list(frame["node"]) == ["pg1", "pg2"] * 2
    assert set(frame["outcome"].cat.categories) == {"ok", "fail"}
    assert list(run.table("ops", columns=["rows"])) == ["rows"]


@contextlib.contextmanager
def full_disk() -> Iterator[None]:
    """Limit files to 16 kB, so that a write fails midway with an OSError, as on a full disk.

    This is not a fixture, because pytest may write to a large file before fixtures are torn down.
    """
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (16 * 1024, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_failed_parquet_write_keeps_raising_and_leaves_no_file(tmp_path: Path) -> None:
    numbers = np.random.default_rng(1).integers(0, 2**60, 10_000)
    rows = {name: value * (len(numbers) // 2) for name, value in OPS.items()} | {"start_ns": numbers}
    with full_disk(), ParquetFileWriter(tmp_path / "ops" / "a.parquet", "ops") as writer:
        with pytest.raises(OSError, match="too large") as first:
            writer.write(rows)
        with pytest.raises(OSError, match="too large") as again:
            writer.write(OPS)
    assert again.value is first.value
    assert list((tmp_path / "ops").iterdir()) == []


def test_existing_parquet_file_is_never_overwritten(store: RunStore) -> None:
    run = store.create("read-scaling", {})
    with run.open_table_writer("ops", "a") as writer:
        writer.write(OPS)
    with pytest.raises(RunUnreadable, match="already written"):
        run.open_table_writer("ops", "a")


def test_ambiguous_run_name_error_lists_the_matching_runs(store: RunStore) -> None:
    runs = [store.create("read-scaling", {}) for _ in range(2)]
    with pytest.raises(RunNotFound, match="more than one") as caught:
        store.open("read-scaling/20")
    assert all(run.path.name in str(caught.value) for run in runs)


def test_a_run_of_a_newer_labkit_is_refused(store: RunStore) -> None:
    run = store.create("read-scaling", {})
    edit(run, lambda content: content.update(schema=99))
    with pytest.raises(RunUnreadable, match="update labkit"):
        store.open(run.id)


def test_directory_without_a_run_is_rejected(store: RunStore, tmp_path: Path) -> None:
    with pytest.raises(RunUnreadable, match="not a run"):
        store.open(tmp_path)


def test_numpy_values_become_plain_numbers(store: RunStore) -> None:
    run = store.create("read-scaling", {"vus": np.int64(3), "rate": np.float64(0.5)})
    assert store.open(run.id).parameters == {"vus": 3, "rate": 0.5}
    assert isinstance(run, Run)


def test_unknown_status_raises_value_error(store: RunStore) -> None:
    with pytest.raises(ValueError, match="finished"):
        store.create("read-scaling", {}).set_status("finished")


@pytest.mark.slow
def test_snapshot_of_many_row_versions_is_stored_as_one_row(store: RunStore) -> None:
    run = store.create("read-consistency", {})
    seen = np.array([[1, 0, 7], [1, 2, 7]])
    rows = {"block": [0, 0], "observer": [0, 1], "start_ns": [1, 2], "end_ns": [3, 4]}
    with run.open_table_writer("snapshots", 0) as writer:
        writer.write(rows | {"node": ([0, 1], ["pg1", "pg2"]), "versions": seen})
        writer.write(rows | {"node": ([0, 1], ["pg1", "pg2"]), "versions": seen[:, :2]})
    frame = run.table("snapshots", block=0)
    assert [list(versions) for versions in frame["versions"]] == [[1, 0, 7], [1, 2, 7], [1, 0], [1, 2]]
    assert list(frame["node"]) == ["pg1", "pg2"] * 2
