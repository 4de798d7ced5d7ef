"""Runs on disk. data/README.md describes each file.

A run directory has one file that changes, run.json (replaced atomically), and raw files that are written once:
each table is a folder of Parquet parts, so that what was written before a crash stays readable.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import json
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

import numpy as np

from labkit._internal import deprecation, files, paths
from labkit._internal.progress import log
from labkit._internal.remedies import Remedy, advice
from labkit.errors import RunDamaged, RunError, RunNotFound, RunUnreadable
from labkit.results import foreign, labels, layout, logged, reading, run_names, unknown_run
from labkit.results.answered import RUN_MIME as RUN_MIME
from labkit.results.answered import Answered
from labkit.results.event_log import EventLog
from labkit.results.layout import Table, View
from labkit.results.parts import PartWriter, Tables
from labkit.results.places import place
from labkit.results.reading import P
from labkit.results.record_file import RecordFile
from labkit.results.schema import (
    BLOCKS,
    SCHEMA_VERSION,
    STATUSES,
    Block,
    Epoch,
    Event,
    Facts,
    RunRecord,
    Scalar,
    State,
    Status,
    Summary,
    record_of,
)

if TYPE_CHECKING:
    import pandas as pd

_RESERVE_BYTES = 128 * 1024
B = TypeVar("B", bound=Block)
E = TypeVar("E", bound=Event)


class Run(Answered, deprecation.Members):
    """One run of any experiment: ask it for `answer`, `passed`, `table()`, `requests()`, `per_second()` or `report()`.

    `record` is the content of run.json; `update`, `note_block` and `mark` change it, in the file too. `tables` reads
    the raw tables.
    """

    def __init__(self, path: Path, record: RunRecord[Any]) -> None:
        self.path, self.record, self.tables = path, record, Tables(path, record)
        self._file, self._log = RecordFile(path / layout.RECORD, record), EventLog(path / layout.EVENTS, record)
        self._alone = threading.RLock()  # several threads may drive a run, each its own blocks

    def __reduce__(self) -> tuple[Any, ...]:
        return read_run, (self.path,)  # for pickle: another process opens it again

    @property
    def id(self) -> str:
        """`<experiment>/<utc time>-<short id>`."""
        return f"{self.path.parent.name}/{self.path.name}"

    @property
    def label(self) -> str:
        return self.record.label

    @property
    def experiment(self) -> str:
        return self.record.experiment

    @property
    def status(self) -> Status:
        return self.record.status

    @property
    def parameters(self) -> dict[str, Scalar]:
        """What was asked for, defaults included: scalars by the names of the experiment's parameters."""
        return dict(self.record.parameters)

    def parameter(self, name: str, kind: type[P]) -> P:
        """One of the parameters. Raises RunUnreadable if it is missing, or not of the type `kind`."""
        return reading.parameter(self.path / layout.RECORD, self.record, name, kind)

    @property
    def blocks(self) -> tuple[Block, ...]:
        """The parts that were driven to their end, in order."""
        return tuple(self.record.blocks)

    def blocks_of(self, kind: type[B]) -> list[B]:
        """The blocks, which are of that type. Raises RunUnreadable if those of this experiment have another type."""
        known = BLOCKS.get(self.experiment, Block)
        if not issubclass(known, kind):
            what = kind.__name__.removesuffix("Block").lower()
            raise RunUnreadable(f"{self.id} is a run of {self.experiment}, which has no {what} blocks")
        return list(self.record.blocks)

    @property
    def derived(self) -> Path:
        """The folder for what can be rebuilt; made on first use."""
        foreign.check_entry(folder := self.path / layout.DERIVED)
        folder.mkdir(exist_ok=True)
        return folder

    # --- while it is driven ---------------------------------------------------------------------------------------

    @property
    def epoch_ns(self) -> int:
        """The run's epoch on the monotonic clock of the machine that drives it."""
        return self.record.epoch.monotonic_ns

    def now_ns(self) -> int:
        """Nanoseconds since the run's epoch, on this machine's monotonic clock. Only while driving."""
        return time.monotonic_ns() - self.epoch_ns

    def update(self, **facts: Unpack[Facts]) -> None:
        """Note facts in run.json, or entries of one's own. Raises TypeError for what is not noted in this way."""
        if strange := (facts.keys() & RunRecord.model_fields.keys()) - Facts.__annotations__.keys():
            raise TypeError(f"{', '.join(sorted(strange))}: no fact that is noted while a run is driven")
        for name, value in facts.items():
            setattr(self.record, name, value)  # checked by its type
        self._write()
        logged.facts(self.record, facts)

    def note_block(self, *blocks: Block) -> None:
        """Note one more block in run.json, or several, each in the place of the one with its number.

        Raises TypeError if one is not a block of this experiment, or holds what its type does not document.
        """
        for block in blocks:
            if not isinstance(block, BLOCKS.get(self.experiment, Block)):
                raise TypeError(f"{type(block).__name__} is not a block of {self.experiment}")
            if block.model_extra:
                raise TypeError(f"{type(block).__name__} has no {', '.join(block.model_extra)}")
            every = self.record.blocks
            at = next((i for i, known in enumerate(every) if known.block == block.block), len(every))
            if at == len(every):
                logged.block(self.record, block)
            every[at : at + 1] = [block]
        self._seal()
        self._write()

    def mark(self, status: Status, problem: str | None = None) -> None:
        """Move to `status`; `problem` says why a run failed."""
        if status not in STATUSES:
            raise ValueError(f"{status!r} is no status: {STATUSES}")
        if status in ("complete", "failed"):
            (self.path / layout.RESERVE).unlink(missing_ok=True)
        self._seal()
        self.record.status, self.record.problem = status, problem and place(problem)
        self._write()
        logged.status(self.record)

    def _seal(self) -> None:
        """Take the digests of the files that are whole by now. That reads them, so it is done between two loads."""
        with self._alone:
            if self.record.digests is not None:
                self.record.digests = self.tables.sealed()
                self.record.events = self._log.sealed()

    def _write(self) -> None:
        with self._alone:
            self._file.write()

    @contextlib.contextmanager
    def driven(self) -> Iterator[None]:
        """Hold the run for this process, which drives it, however that ends. Raises RunError if another one does."""
        helps = advice("wait until it ends, or stop it")
        busy = RunError(f"{self.id} is under way in another process", remedy=helps)
        with files.locked(self.path / layout.DRIVEN, lambda _: busy):
            try:
                reading.mend(self.path / layout.EVENTS)
                yield
            finally:
                (self.path / layout.DRIVEN).unlink(missing_ok=True)

    @property
    def state(self) -> State:
        """What has become of it. A run that has not ended is running while a process drives it, else cut off."""
        if self.status == "complete" or self.status == "failed":
            return self.status
        return "running" if files.is_locked(self.path / layout.DRIVEN) else "cut off"

    def note(self, event: Event) -> None:
        """Append an event to events.jsonl, stamped with the run's clock."""
        self._log.append(event, self.now_ns())
        logged.event(self.record, event)

    # --- what happened --------------------------------------------------------------------------------------------

    def events_of(self, kind: type[E]) -> list[E]:
        """The events of a type, in order. Raises RunUnreadable."""
        return [event for event in self._log.read() if isinstance(event, kind)]

    def events(self) -> pd.DataFrame:
        """One row per event: t_ns, kind and what it carried. Empty with those two columns if none was recorded."""
        return self._log.frame()

    @property
    def events_are_torn(self) -> bool:
        """Whether the last event was cut off while it was written: it is left out of all that is read."""
        return self._log.is_torn

    def damaged(self) -> list[RunDamaged]:
        """What is not as it was recorded, one error each, not raised; empty if all is, or if it carries no digests."""
        return [*self.tables.damaged(), *self._log.damaged()]

    # --- tables ---------------------------------------------------------------------------------------------------

    def writer(self, table: Table, part: int | str | None = None, view: View | None = None) -> PartWriter:
        """A writer for one new part of `table`: of a block and a view, or of that name, or the next by number."""
        return PartWriter(self.tables.new(table, part, view), table)

    @deprecation.arguments(prefix="block")
    def has(self, table: Table, block: int | None = None, view: View | None = None) -> bool:
        """Whether anything of a table is there, or should be; of one block's part of it, or of one view of that."""
        return self.tables.has(table, block, view)

    @deprecation.arguments(prefix="block")
    def table(
        self,
        table: Table | None = None,
        columns: Sequence[str] | None = None,
        block: int | None = None,
        view: View | None = None,
    ) -> pd.DataFrame:
        """The figures of its report, a row per workload and arm: requests_per_s, p99_ms and the experiment's own.

        vus: float, the users of a read load; a sweep has a row for each number of users. passed: bool, whether that row
        passed. It warns if the run has no figures.

        Given the name of a `table`, it returns that raw table as data/README.md describes it, warm-up included; with
        `block`, only that block's rows. Text columns are categories. Raises RunUnreadable.
        """
        if table is None:
            return self._figures()[list(columns)] if columns else self._figures()
        return self.tables.table(table, columns, block, view)

    @deprecation.arguments(prefix="block")
    def batches(self, table: Table, columns: Sequence[str], block: int | None = None) -> Iterator[pd.DataFrame]:
        """A table, or one block's part of it, piece by piece as it was written: memory stays that of one row group."""
        return self.tables.batches(table, columns, block)

    def drop_unfinished(self, block: int | None = None) -> None:
        """Remove what was written of blocks that run.json does not hold, or of one: they are done again from the start.

        Raises RunUnreadable if a block that it holds lacks its part of `writes`, RunDamaged if one is damaged.
        """
        finished = {each.block for each in self.blocks}
        written = {file: layout.block_of(file) for file in layout.blocks_in(self.path)}
        unfinished = [file for file, of in written.items() if of not in finished and block in (None, of)]
        with self._alone:
            if self.record.digests is not None:
                self.record.digests = self.tables.sealed(without=unfinished)
                self._write()  # first: a part that is gone and has a digest would be damage
            for file in unfinished:
                file.unlink()
        if damaged := self.damaged():
            raise damaged[0]
        if any(not self.has("writes", number) for number in finished):
            raise RunUnreadable(f"{self.id} lacks the ledger of a finished trial; it cannot be resumed")

    # --- files beside them ----------------------------------------------------------------------------------------

    def keep_log(self, server: str, text: str) -> None:
        """Keep a server's log."""
        (file := layout.log(self.path, server)).parent.mkdir(exist_ok=True)
        file.write_text(text, encoding="utf-8")

    def keep_summary(self, summary: Summary) -> None:
        """Keep what scripts want to know of the run, beside its report."""
        text = json.dumps(summary.as_json(), indent=1, ensure_ascii=False)
        files.replace(self.derived / layout.SUMMARY, text, durable=False)

    def summary(self) -> Summary | None:
        """What `keep_summary` kept; None before a report was made. Raises RunUnreadable."""
        return reading.summary(self.path / layout.DERIVED / layout.SUMMARY)

    @property
    def notebook(self) -> Path:
        """Where the executed notebook is, once there is one."""
        return self.derived / layout.NOTEBOOK

    @property
    def page(self) -> Path:
        """Where the report is, once there is one."""
        return self.derived / layout.PAGE

    def comparison(self, others: Sequence[Run]) -> tuple[Path, Path]:
        """Where a comparison with other runs is, once there is one: its notebook and its page."""
        path = layout.comparison(self.derived, [other.path.name for other in others])
        return path.with_suffix(layout.NOTEBOOK_SUFFIX), path.with_suffix(layout.PAGE_SUFFIX)


class RunStore:
    """A folder of runs: `<root>/<experiment>/<utc time>-<short id>/`."""

    def __init__(self, root: Path) -> None:
        self.root = Path(root)

    def create(self, experiment: str, parameters: Mapping[str, Any], **facts: Unpack[Facts]) -> Run:
        """A new run directory with status `started`; `latest` links to it."""
        wall, folder = dt.datetime.now(dt.UTC), self.root / experiment
        # The leading letter keeps papermill and YAML from reading the short id as a number, as they do 230e76.
        path = folder / f"{wall:%Y%m%dT%H%M%SZ}-{secrets.choice('abcdef')}{secrets.token_hex(3)[1:]}"
        folder.mkdir(parents=True, exist_ok=True)
        path.mkdir(mode=0o700)  # parameters, logs and rows are their owner's
        (path / layout.RESERVE).write_bytes(bytes(_RESERVE_BYTES))
        epoch = Epoch(utc=wall.isoformat(timespec="milliseconds"), monotonic_ns=time.monotonic_ns())
        record = record_of(experiment)(
            schema=SCHEMA_VERSION,
            experiment=experiment,
            status="started",
            problem=None,
            epoch=epoch,
            parameters={name: v.item() if isinstance(v, np.generic) else v for name, v in parameters.items()},
            blocks=[],
            digests={},
        )
        run = Run(path, record)
        run.update(**(labels.facts() | facts))
        log.info("%s: started, and recorded in %s", experiment, path)
        link, fresh = folder / layout.LATEST, folder / f".latest-{path.name}"
        with contextlib.suppress(OSError):  # a file system without links has no `latest` and loses nothing else
            fresh.symlink_to(path.name)
            fresh.replace(link)
        return run

    def paths(self) -> Iterator[Path]:
        """Every run directory, oldest first."""
        return iter(layout.runs(self.root))

    def latest(self, experiment: str | None = None) -> Run:
        """The newest run, of one experiment or of any. Raises RunNotFound."""
        found = [p for p in self.paths() if experiment in (None, p.parent.name)]
        if not found:
            what = f"run of {experiment}" if experiment else "run"
            helps = Remedy("run", "makes one", experiment=experiment or unknown_run.FIRST)
            raise RunNotFound(f"no {what} in {self.root}", remedy=helps)
        return read_run(found[-1])

    def ids(self, experiment: str | None = None) -> list[str]:
        """The ids of all runs, or of one experiment's, oldest first."""
        return run_names.ids(self.root, experiment)

    def open(self, name: str | Path, experiment: str | None = None) -> Run:
        """A run by id, by a unique part of its id, by directory, or `latest`; of an experiment, if one is named.

        A directory may be given from the project's folder on, wherever this process runs. Raises RunNotFound,
        RunUnreadable.
        """
        if (path := self.find(name, experiment)) is not None:
            return read_run(path)
        kind = unknown_run.meant(str(name), experiment)
        raise unknown_run.not_found(str(name), self.root, kind, self.ids(kind))

    def find(self, name: str | Path, experiment: str | None = None) -> Path | None:
        """The directory of the run that `open` opens; None if there is none.

        Raises RunNotFound if the name fits several, RunUnreadable if it is a directory of something else.
        """
        return run_names.find(self.root, name, experiment)


def read_run(path: Path) -> Run:
    """The run in a directory. Raises RunUnreadable if run.json is damaged or of a newer labkit, or for a link."""
    foreign.check_folder(path)
    return Run(path, reading.record(path / layout.RECORD))


def open_run(name: str | Path = "latest", experiment: str | None = None) -> Run:
    """A recorded run: by label, id, a unique part of it, its directory, `latest` or `<experiment>/latest`.

    Looks among the runs first, then among the samples that come with labkit. With an `experiment`, `latest` is its
    newest run, and the error for an unknown name lists its runs. Raises RunNotFound, RunUnreadable.
    """
    own, samples = RunStore(paths.runs()), RunStore(paths.sample_runs())
    for store in (own, samples):
        if (path := store.find(name, experiment)) is not None:
            return read_run(path)
    kind = unknown_run.meant(str(name), experiment)
    raise unknown_run.not_found(str(name), own.root, kind, own.ids(kind), samples.ids(kind))


def runs() -> list[Path]:
    """The directories of your own runs, oldest first. The samples that come with labkit are not among them."""
    return list(RunStore(paths.runs()).paths())
