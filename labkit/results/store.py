"""Runs on disk: `Run` and `RunStore`. docs/run_format.md describes each file.

In a run directory, run.json is replaced atomically, events.jsonl is appended to, and the raw tables are written once.
Each table is a folder of Parquet files, so that what was written before a crash stays readable.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import json
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

import numpy as np

from labkit._internal import files, paths
from labkit._internal.log_values import omit_values_from_error
from labkit._internal.notices import log
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.errors import RunDamaged, RunError, RunNotFound, RunUnreadable
from labkit.results import digests, json_files, layout, run_labels, run_names, sanitize
from labkit.results.analysis_methods import RUN_MIME as RUN_MIME
from labkit.results.analysis_methods import AnalysisMixin
from labkit.results.json_files import EventLog, RunRecordWriter
from labkit.results.layout import Table, View
from labkit.results.parquet import ParquetFileWriter, RunTables
from labkit.results.schema import (
    BLOCK_CLASSES,
    SCHEMA_VERSION,
    STATUSES,
    Block,
    Event,
    RunRecord,
    RunStartTime,
    Scalar,
    State,
    Status,
    Summary,
    UpdatableRunFields,
    get_run_record_class,
)

if TYPE_CHECKING:
    import pandas as pd

SAMPLE_PHRASE = "a sample run that comes with labkit"
_RESERVE_BYTES = 128 * 1024
_TURN_SAVE_INTERVAL_S = 5.0  # a killed process loses the turns of at most this time


class Run(AnalysisMixin):
    """One run of any experiment. Start with `answer`, `passed`, `table()`, `requests()`, `per_second()`, `report()`.

    Attributes:
        path: the run's directory.
        record: the content of its run.json.
    """

    def __init__(self, path: Path, record: RunRecord[Any]) -> None:
        self.path, self.record, self.tables = path, record, RunTables(path, record)
        self._file, self._log = RunRecordWriter(path / layout.RECORD, record), EventLog(path / layout.EVENTS, record)
        self._is_announced, self._written_at_s = False, time.monotonic()
        self._live_texts: dict[tuple[str, str], str] = {}  # the printed failures by arm and SQLSTATE; never stored
        self._lock = threading.RLock()  # several threads may execute blocks of the same run

    def __reduce__(self) -> tuple[Any, ...]:
        return read_run, (self.path,)  # Unpickling reopens the run from its directory.

    @property
    def id(self) -> str:
        """The run's id: `<experiment>/<utc time>-<short id>`."""
        return f"{self.path.parent.name}/{self.path.name}"

    @property
    def is_sample(self) -> bool:
        """Whether this is one of the sample runs that come with labkit, rather than a run of the user's."""
        return self.path.resolve().is_relative_to(paths.sample_runs_folder().resolve())

    @property
    def _caption(self) -> str:
        """The line that names the run below its results, such as `run failover/…`. It marks a sample run."""
        label = f" ({self.label})" if self.label else ""
        return f"run {self.id}{label}{f', {SAMPLE_PHRASE}' if self.is_sample else ''}"

    def _warn_if_sample(self) -> None:
        """Log a warning, once, if this is a sample run. By default it goes to stderr."""
        if self.is_sample and not self._is_announced:
            self._is_announced = True
            log.warning("%s is %s, not one of your runs", self.id, SAMPLE_PHRASE)

    @property
    def label(self) -> str:
        """The label that the run was given, by which `labkit.open_run` finds it."""
        return self.record.label

    @property
    def experiment(self) -> str:
        """The name of the run's experiment, such as `failover`."""
        return self.record.experiment

    @property
    def status(self) -> Status:
        """The stored status: `started`, `measured`, `complete` or `failed`. See also `state`."""
        return self.record.status

    @property
    def parameters(self) -> dict[str, Scalar]:
        """The experiment's parameters, including defaults, as scalars by name."""
        return dict(self.record.parameters)

    def parameter[P: (bool, int, float, str)](self, name: str, kind: type[P]) -> P:
        """Return one parameter. Raises RunUnreadable if it is missing, or not of the type `kind`."""
        return json_files.read_parameter(self.path / layout.RECORD, self.record, name, kind)

    @property
    def blocks(self) -> tuple[Block, ...]:
        """The recorded blocks, in order. A block is one period of load or one trial."""
        return tuple(self.record.blocks)

    def _blocks_of[B: Block](self, kind: type[B]) -> list[B]:
        """Return the blocks, typed as `kind`. Raises RunUnreadable if this experiment's blocks have another type."""
        block_type = BLOCK_CLASSES.get(self.experiment, Block)
        if not issubclass(block_type, kind):
            what = kind.__name__.removesuffix("Block").lower()
            raise RunUnreadable(f"{self.id} is a run of {self.experiment}, which has no {what} blocks")
        return list(self.record.blocks)

    @property
    def _derived_folder(self) -> Path:
        """The folder for files that can be regenerated, such as the report. It is created on first use."""
        sanitize.check_directory_entry(folder := self.path / layout.DERIVED)
        folder.mkdir(exist_ok=True)
        return folder

    # --- while the run is executing -------------------------------------------------------------------------------

    @property
    def epoch_ns(self) -> int:
        """The run's epoch (its start time), in ns on the monotonic clock of the machine that executes the run."""
        return self.record.epoch.monotonic_ns

    def now_ns(self) -> int:
        """Return the nanoseconds since the run started, on the monotonic clock. Valid only while the run executes."""
        return time.monotonic_ns() - self.epoch_ns

    def update(self, **facts: Unpack[UpdatableRunFields]) -> None:
        """Set fields of run.json, including custom ones. Raises TypeError for a field that may not be set this way."""
        if forbidden := (facts.keys() & RunRecord.model_fields.keys()) - UpdatableRunFields.__annotations__.keys():
            raise TypeError(f"{', '.join(sorted(forbidden))}: cannot be set with Run.update()")
        for name, value in facts.items():
            setattr(self.record, name, value)  # pydantic validates the assignment
        self._write_record()
        _log_setup_progress(self.record, facts)

    def _record_generator_count(self, processes: int) -> None:
        """Settle the parameter `processes`, whose default depends on the servers. Raises RunError after any load."""
        with self._lock:
            if self.record.blocks or self.status != "started":
                raise RunError(f"{self.id} has begun to measure, so its parameters cannot be changed")
            self.record.parameters["processes"] = processes
            self._file = RunRecordWriter(self.path / layout.RECORD, self.record)
            self._write_record()

    def record_blocks(self, *blocks: Block) -> None:
        """Add blocks to run.json. Each replaces an existing block with the same number.

        Raises TypeError if an argument is not a block of this experiment, or has a field that its type does not
        declare.
        """
        self._add_blocks(blocks)
        self._write_record()

    def _record_turn(self, turn: Block) -> None:
        """Add a turn like `record_blocks`, but rewrite run.json only every few seconds, because the next turn waits.

        Any other change of the run, such as its status after an interrupt, saves the turns too.
        """
        self._add_blocks([turn])
        if time.monotonic() - self._written_at_s >= _TURN_SAVE_INTERVAL_S:
            self._write_record()

    def _add_blocks(self, blocks: Sequence[Block]) -> None:
        for block in blocks:
            if not isinstance(block, BLOCK_CLASSES.get(self.experiment, Block)):
                raise TypeError(f"{type(block).__name__} is not a block of {self.experiment}")
            if block.model_extra:
                raise TypeError(f"{type(block).__name__} has no {', '.join(block.model_extra)}")
            recorded = self.record.blocks
            index = next((i for i, other in enumerate(recorded) if other.block == block.block), len(recorded))
            if index == len(recorded):
                log.info(
                    "%s: block %d has ended%s",
                    self.experiment,
                    block.block,
                    block.comparison_group_key and f": {block.comparison_group_key}",
                )
            recorded[index : index + 1] = [block]
        self._update_digests()

    def set_status(self, status: Status, problem: str | None = None) -> None:
        """Set the run's status; `problem` says why a run failed."""
        if status not in STATUSES:
            raise ValueError(f"{status!r} is not a valid status: {STATUSES}")
        if status in ("complete", "failed"):
            (self.path / layout.DISK_RESERVE_FILE).unlink(missing_ok=True)
        self._update_digests()
        self.record.status = status
        self.record.problem = problem and sanitize.anonymize_paths(omit_values_from_error(problem))
        self._write_record()
        log.info("%s: %s%s", self.experiment, status, f": {self.record.problem}" if self.record.problem else "")

    def _update_digests(self) -> None:
        """Compute the digests of newly finished files. Hashing reads the files, so do it only between loads."""
        with self._lock:
            if self.record.digests is not None:
                self.record.digests = self.tables.collect_digests()
                self.record.events = self._log.compute_current_digest()

    def _write_record(self) -> None:
        with self._lock:
            self._file.write()
            self._written_at_s = time.monotonic()

    @contextlib.contextmanager
    def hold_lock(self) -> Iterator[None]:
        """Lock the run until the with-block or this process ends. Raises RunError if the run is already locked."""
        remedy = make_text_remedy("wait until it ends, or stop it")
        busy = RunError(f"{self.id} is running in another process", remedy=remedy)
        with files.hold_lock(self.path / layout.LOCK_FILE, lambda _: busy):
            try:
                json_files.remove_truncated_last_line(self.path / layout.EVENTS)
                yield
            finally:
                (self.path / layout.LOCK_FILE).unlink(missing_ok=True)

    @property
    def state(self) -> State:
        """The run's state. An unfinished run is `running` while a process holds its lock, and `cut off` otherwise."""
        if self.status == "complete" or self.status == "failed":
            return self.status
        return "running" if files.is_locked(self.path / layout.LOCK_FILE) else "cut off"

    def record_event(self, event: Event) -> None:
        """Append an event to events.jsonl, stamped with the run's clock."""
        self._log.append(event, self.now_ns())
        log.info("%s: %s", self.experiment, _LazyEventText(event))

    # --- events and integrity -------------------------------------------------------------------------------------

    def _events_of[E: Event](self, kind: type[E]) -> list[E]:
        """Return the events of one type, in order. Raises RunUnreadable."""
        return [event for event in self._log.read() if isinstance(event, kind)]

    def events(self) -> pd.DataFrame:
        """Return one row per event: t_ns, kind and its fields. Without events, the frame has only those two columns."""
        return self._log.to_dataframe()

    @property
    def _is_last_event_truncated(self) -> bool:
        """Whether the last event was only partly written. Readers skip such an event."""
        return json_files.has_truncated_last_line(self.path / layout.EVENTS)

    def find_damaged_files(self) -> list[RunDamaged]:
        """Return an error for each file that differs from what was recorded; none if the run has no digests."""
        return [*self.tables.find_damaged_files(), *self._log.find_damage()]

    # --- tables ---------------------------------------------------------------------------------------------------

    def open_table_writer(
        self, table: Table, part: int | str | None = None, view: View | None = None
    ) -> ParquetFileWriter:
        """Return a writer for a new Parquet file of `table`. `RunTables.reserve_file_path` names the file."""
        return ParquetFileWriter(self.tables.reserve_file_path(table, part, view), table)

    def has_table(self, table: Table, block: int | None = None, view: View | None = None) -> bool:
        """Return whether the run has data in a table, optionally for one block or source node (`view`)."""
        return self.tables.has_table(table, block, view)

    def table(
        self,
        table: Table | None = None,
        columns: Sequence[str] | None = None,
        block: int | None = None,
        view: View | None = None,
    ) -> pd.DataFrame:
        """Return the run's results, a row per workload and arm: requests_per_s, p99_ms and experiment-specific columns.

        The column `vus` holds the virtual users of a read load; a sweep has a row for each number of users. The column
        `passed` says whether that row passed. If the run has no results, a warning is issued.

        With the name of a `table`, return that raw table instead (see docs/run_format.md), including the warm-up.
        `block` selects the rows of one block, and `view` those read from one node in the table `survivors`. Text
        columns are categories. `columns` selects the columns of either kind of table. Raises RunUnreadable.
        """
        if table is None:
            return self._figures()[list(columns)] if columns else self._figures()
        return self.tables.read_table(table, columns, block, view)

    def iter_table_batches(
        self, table: Table, columns: Sequence[str], block: int | None = None
    ) -> Iterator[pd.DataFrame]:
        """Read a raw table, or one block of it, one row group at a time, to limit memory use."""
        return self.tables.iter_batches(table, columns, block)

    def _delete_unfinished_block_files(self, block: int | None = None) -> None:
        """Delete the files of unfinished blocks, so that they can be rerun. `block` limits this to one block.

        A block is unfinished if run.json does not list it.

        Raises RunUnreadable if a recorded block has no `writes` data, and RunDamaged if a file is damaged.
        """
        finished = {recorded.block for recorded in self.blocks}
        block_by_file = {file: layout.parse_block_number(file) for file in layout.list_block_files(self.path)}
        unfinished = [
            file for file, number in block_by_file.items() if number not in finished and block in (None, number)
        ]
        with self._lock:
            if self.record.digests is not None:
                self.record.digests = self.tables.collect_digests(without=unfinished)
                # Write run.json before deleting: a missing file that still has a digest counts as damage.
                self._write_record()
            for file in unfinished:
                file.unlink()
        if damaged := self.find_damaged_files():
            raise damaged[0]
        if any(not self.has_table("writes", number) for number in finished):
            raise RunUnreadable(f"{self.id} lacks the write log of a finished trial; it cannot be resumed")

    # --- logs and derived files -----------------------------------------------------------------------------------

    def _save_log(self, server: str, text: str) -> None:
        """Save a server's log in the run directory."""
        (file := layout.log_path(self.path, server)).parent.mkdir(exist_ok=True)
        file.write_text(text, encoding="utf-8")

    def _save_summary(self, summary: Summary) -> None:
        """Save the machine-readable summary as summary.json, next to the report."""
        text = json.dumps(summary.as_json(), indent=1, ensure_ascii=False)
        files.write_atomically(self._derived_folder / layout.SUMMARY, text, durable=False)

    def summary(self) -> Summary | None:
        """Return the saved summary; None if no report has been made yet. Raises RunUnreadable."""
        return json_files.read_summary(self.path / layout.DERIVED / layout.SUMMARY)

    @property
    def notebook_path(self) -> Path:
        """The path of the executed notebook, which may not exist yet."""
        return self._derived_folder / layout.NOTEBOOK

    @property
    def report_path(self) -> Path:
        """The path of the HTML report, which may not exist yet."""
        return self._derived_folder / layout.PAGE

    def _get_comparison_paths(self, others: Sequence[Run]) -> tuple[Path, Path]:
        """Return the paths of the notebook and HTML page that compare this run with others. They may not exist yet."""
        path = layout.comparison_path(self._derived_folder, [other.path.name for other in others])
        return path.with_suffix(layout.NOTEBOOK_SUFFIX), path.with_suffix(layout.PAGE_SUFFIX)


class RunStore:
    """A folder of runs: `<root>/<experiment>/<utc time>-<short id>/`."""

    def __init__(self, root: Path) -> None:
        self.root = Path(root)

    def create(self, experiment: str, parameters: Mapping[str, Any], **facts: Unpack[UpdatableRunFields]) -> Run:
        """Create a run directory with status `started`, and point the `latest` symlink to it."""
        now, folder = dt.datetime.now(dt.UTC), self.root / experiment
        # Begin the short id with a letter, because papermill and YAML would read an id such as 230e76 as a number.
        path = folder / f"{now:%Y%m%dT%H%M%SZ}-{secrets.choice('abcdef')}{secrets.token_hex(3)[1:]}"
        folder.mkdir(parents=True, exist_ok=True)
        path.mkdir(mode=0o700)  # parameters, logs and rows are private to the owner
        (path / layout.DISK_RESERVE_FILE).write_bytes(bytes(_RESERVE_BYTES))
        epoch = RunStartTime(utc=now.isoformat(timespec="milliseconds"), monotonic_ns=time.monotonic_ns())
        record = get_run_record_class(experiment)(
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
        run.update(**(run_labels.get_current_label_and_note() | facts))
        log.info("%s: started, and recorded in %s", experiment, path)
        link, new_link = folder / layout.LATEST, folder / f".latest-{path.name}"
        with contextlib.suppress(OSError):  # On a file system without symlinks, skip the `latest` link.
            new_link.symlink_to(path.name)
            new_link.replace(link)
        return run

    def paths(self) -> Iterator[Path]:
        """Iterate over the run directories, oldest first."""
        return iter(layout.list_runs(self.root))

    def latest(self, experiment: str | None = None) -> Run:
        """Open the newest run, optionally of one experiment. Raises RunNotFound."""
        folders = [p for p in self.paths() if experiment in (None, p.parent.name)]
        if not folders:
            what = f"run of {experiment}" if experiment else "run"
            remedy = Remedy("run", "makes one", experiment=experiment or run_names.SUGGESTED_EXPERIMENT)
            raise RunNotFound(f"no {what} in {self.root}", remedy=remedy)
        return read_run(folders[-1])

    def ids(self, experiment: str | None = None) -> list[str]:
        """Return the ids of all runs, or of one experiment's runs, oldest first."""
        return run_names.list_run_ids(self.root, experiment)

    def open(self, name: str | Path, experiment: str | None = None) -> Run:
        """Open a run by id, unique part of an id, directory, or `latest`, optionally within one experiment.

        A directory may be relative to the project folder, whatever the current folder is. Raises RunNotFound,
        RunUnreadable.
        """
        if (path := self.find(name, experiment)) is not None:
            return read_run(path)
        kind = run_names.infer_experiment(str(name), experiment)
        raise run_names.make_run_not_found_error(str(name), self.root, kind, self.ids(kind))

    def find(self, name: str | Path, experiment: str | None = None) -> Path | None:
        """Return the directory of the run that `open` would open; None if there is none.

        Raises RunNotFound if the name matches several runs, and RunUnreadable if it is a directory but not a run.
        """
        return run_names.find_run_directory(self.root, name, experiment)


def read_run(path: Path) -> Run:
    """Open the run in a directory. Raises RunUnreadable if run.json is damaged or too new, or the run has a symlink."""
    sanitize.check_run_folder(path)
    return Run(path, json_files.read_run_json(path / layout.RECORD))


def open_run(name: str | Path = "latest", experiment: str | None = None) -> Run:
    """Open a recorded run by label, id, unique part of an id, directory, `latest` or `<experiment>/latest`.

    Searches the user's runs first, then the samples that ship with labkit, and logs a warning if `latest` is a sample.
    With `experiment`, `latest` is that experiment's newest run, and the error for an unknown name lists its runs.
    Raises RunNotFound, RunUnreadable.
    """
    run = open_run_quietly(name, experiment)
    if Path(name).name == layout.LATEST:
        run._warn_if_sample()
    return run


def open_run_quietly(name: str | Path, experiment: str | None = None) -> Run:
    """Open a run like `open_run`, but log no warning."""
    user_runs, samples = RunStore(paths.runs_folder()), RunStore(paths.sample_runs_folder())
    for store in (user_runs, samples):
        if (path := store.find(name, experiment)) is not None:
            return read_run(path)
    kind = run_names.infer_experiment(str(name), experiment)
    raise run_names.make_run_not_found_error(str(name), user_runs.root, kind, user_runs.ids(kind), samples.ids(kind))


def runs() -> list[Path]:
    """Return the directories of your own runs, oldest first, without the samples that ship with labkit."""
    return list(RunStore(paths.runs_folder()).paths())


def save_script(run: Run, name: str, text: str) -> None:
    """Save a script among the run's logs, and its digest in run.json, before it is executed.

    Raises RunError if the run already has a different script of that name.
    """
    run.update(scripts={**run.record.scripts, name: digests.hash_text(text)})
    run._save_log(name, text)


def read_script(run: Run, name: str) -> str:
    """Return the text of a script as it was executed.

    Raises RunDamaged if the saved text is missing or changed, and RunError if the run has no digest of it.
    """
    if name not in run.record.scripts:
        remedy = Remedy("run", "makes a run that stores the checksum", experiment=run.experiment)
        raise RunError(f"{run.id} has no checksum of {name}, so the script's text cannot be verified", remedy=remedy)
    file = layout.log_path(run.path, name)
    if digests.hash_file(file) != run.record.scripts[name]:
        raise digests.make_damage_error(file, digests.MISMATCH)
    return file.read_text(encoding="utf-8")


def _log_setup_progress(record: RunRecord[Any], fields: UpdatableRunFields) -> None:
    """Log that the servers are up or that the dataset is loaded, if the updated fields show it."""
    if nodes := fields.get("nodes"):
        log.info("%s: servers are up: %s", record.experiment, ", ".join(f"{n.name} ({n.role})" for n in nodes))
    if "dataset" in fields and record.dataset is not None:
        log.info("%s: the table users has %s", record.experiment, format_quantity(record.dataset.rows, "row"))


@dataclass(frozen=True)
class _LazyEventText:
    """An event's description or kind. It is formatted only if it is logged, to keep timed failover steps fast."""

    event: Event

    def __str__(self) -> str:
        return "; ".join(self.event.describe().splitlines()) or self.event.kind.replace("_", " ")
