"""Loads that end on a count of requests instead of after a duration, so that a busy machine only makes them longer."""

from __future__ import annotations

import contextlib
import operator
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pandas as pd
import pytest
from fix_load import drive, in_background

from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.experiments.managed_failover.trial import TrialObserver
from labkit.loadgen.generator import engine, records
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results.schema import LoadStats

DEADLINE_S = 60
WATCH_S = 120


class Request(NamedTuple):
    start_ns: int
    ok: bool
    node: str


@dataclass
class RunningLoad:
    """`requests` and `sqlstates` grow while the load runs. `result` and `ops` are set when it has ended."""

    spec: LoadSpec
    requests: list[Request] = field(default_factory=list)
    sqlstates: Counter[str] = field(default_factory=Counter)
    result: LoadStats = field(init=False)
    ops: pd.DataFrame = field(init=False)

    def now_ns(self) -> int:
        return time.monotonic_ns() - self.spec.epoch_ns

    def wait_for(self, count: int, *, ok: bool = True, node: str | None = None, since_ns: int = 0) -> None:
        """Wait for `count` more requests with this outcome, counting only those that start after `since_ns`."""
        before = len(self.requests)

        def are_recorded() -> bool:
            new = self.requests[before:]
            return (
                sum(each.ok == ok and node in (None, each.node) and each.start_ns > since_ns for each in new) >= count
            )

        wait_until(are_recorded, DEADLINE_S, f"{count} requests with ok={ok} on {node or 'any node'}")

    def wait_for_errors(self, count: int, sqlstate: str) -> None:
        """Wait for `count` more requests that fail with `sqlstate`."""
        wanted = self.sqlstates[sqlstate] + count
        wait_until(lambda: self.sqlstates[sqlstate] >= wanted, DEADLINE_S, f"{count} requests to fail with {sqlstate}")


@contextlib.contextmanager
def _observed(spec: LoadSpec, on_record: Callable[[Sequence[Any], Path], None]) -> Iterator[LoadSpec]:
    """Yield the spec with a stop file and no warm-up. `on_record` gets the fields of each record, and that file."""
    pack = records.RequestRecorder.pack_into
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        stop = Path(folder, "stop")

        def observing(*fields: Any) -> None:
            pack(*fields)
            on_record(fields[2:], stop)

        patch.setattr(records.RequestRecorder, "pack_into", staticmethod(observing))
        patch.setattr(engine, "_STOP_GRACE_NS", DEADLINE_S * 10**9)  # requests in flight at the stop get their timeout
        yield replace(spec, warmup_s=0, duration_s=4 * DEADLINE_S, stop_file=stop)


def drive_until(spec: LoadSpec, count: int) -> tuple[LoadStats, pd.DataFrame]:
    """Run a load until at least `count` requests are recorded."""
    recorded = 0

    def on_record(_: Sequence[Any], stop: Path) -> None:
        nonlocal recorded
        if (recorded := recorded + 1) == count:
            stop.touch()

    with _observed(spec, on_record) as stoppable:
        result, ops = drive(replace(stoppable, duration_s=DEADLINE_S))
    assert result.requests >= count
    return result, ops


@contextlib.contextmanager
def running_load(spec: LoadSpec) -> Iterator[RunningLoad]:
    """Run a load in a thread until the end of the with-block."""
    load, add = RunningLoad(spec), records.RequestRecorder.add

    def on_record(fields: Sequence[Any], _: Path) -> None:
        start_ns, _, _, _, ended, node, _ = fields
        load.requests.append(Request(start_ns, ended == records.SUCCESS_CODE, spec.targets[node].name))

    def add_counted(recorder: records.RequestRecorder, *fields: Any) -> None:
        add(recorder, *fields)
        load.sqlstates[fields[4]] += 1

    with _observed(spec, on_record) as stoppable, mock.patch.object(records.RequestRecorder, "add", add_counted):
        ended = in_background(stoppable)
        try:
            yield load
        finally:
            stoppable.stop_file.touch()
            load.result, load.ops = ended()


def watch_until_written(monkeypatch: pytest.MonkeyPatch, find: Callable[[], Cluster], primaries: int) -> None:
    """End a managed failover's `watch_s=WATCH_S` early: when `primaries` nodes, one of them new, all take writes."""
    keep_writing = TrialObserver.keep_writing

    def until_written(seen: TrialObserver, duration_s: float, *rest: Any) -> None:
        if duration_s != WATCH_S:
            keep_writing(seen, duration_s, *rest)
            return

        def has_failed_over() -> bool:
            names = seen.claims.current_primaries()
            return len(names) == primaries and names != [seen.old.name]

        def rows() -> list[int]:
            return [int(node.sql(f"SELECT count(*) FROM {seen._table}").iloc[0, 0]) for node in nodes]

        def wait_for_more_rows() -> None:
            enough = [count + 2 * seen.p.writers for count in rows()]  # more than can be in flight
            wait_until(lambda: all(map(operator.ge, rows(), enough)), WATCH_S, "writes on each primary", interval_s=0.2)

        wait_until(has_failed_over, WATCH_S, "a new primary")
        nodes = list(map(find().node, seen.claims.current_primaries()))
        # With two primaries, wait twice. Only the second wait proves that their commits overlap in time.
        for _ in range(primaries):
            wait_for_more_rows()

    monkeypatch.setattr(TrialObserver, "keep_writing", until_written)
