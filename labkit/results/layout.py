"""The layout of a run directory: every folder name, file name and suffix. docs/run_format.md describes the files."""

import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, get_args

Table = Literal[
    "ops",
    "timings",
    "scripts",
    "writes",
    "survivors",
    "ghosts",
    "positions",
    "sessions",
    "snapshots",
    "samples",
    "waits",
]
"""The name of a table of a run. Each table is a folder of Parquet files, called parts."""
BLOCK_TABLES: tuple[Table, ...] = tuple(table for table in get_args(Table) if table != "samples")
"""The tables whose Parquet files may belong to one block each."""

View = Literal["promoted", "other", "old"]
"""The node that rows were read back from: the new primary, the other replica, or the failed primary."""

RECORD, EVENTS = "run.json", "events.jsonl"
SERVER_LOG, QUERY_SAMPLES = "server_log.jsonl", "query_samples.jsonl"
LOGS, WRITE_LOGS, KEY_LOGS, DERIVED = "logs", "ledger", "keys", "derived"
AUDITS = "audits"
NOTEBOOK, PAGE, SUMMARY = "notebook.ipynb", "report.html", "summary.json"
DISK_RESERVE_FILE = ".reserve"  # reserves space for run.json, so that a run that filled the disk can be marked failed
LOCK_FILE = ".driven"  # locked by the process that executes the run
LATEST = "latest"

NOTEBOOK_SUFFIX, PAGE_SUFFIX = ".ipynb", ".html"

_PART, _PARTIAL, _WRITE_LOG, _ROUTE = ".parquet", ".partial", ".ledger", ".route"
_BLOCK = "block-"


def list_runs(root: Path) -> list[Path]:
    """Return all run directories under `root`, oldest first."""
    folders = (record.parent for record in root.glob(f"*/*/{RECORD}") if not record.parent.is_symlink())
    return sorted(folders, key=lambda path: path.name)


def block_prefix(block: int, view: View | None = None) -> str:
    """Return the prefix of a block's file names: `block-00003`, or with a `view`, `block-00003-promoted`."""
    return f"{_BLOCK}{block:05d}" + (f"-{view}" if view else "")


def optional_block_prefix(block: int | str | None, view: View | None = None) -> str:
    """Return a block's file name prefix, or "" (any block) if `block` is None. A string is returned unchanged."""
    return "" if block is None else block if isinstance(block, str) else block_prefix(block, view)


def parquet_file_path(folder: Path, table: Table, name: str) -> Path:
    """Return the path of one of a table's Parquet files."""
    return folder / table / f"{name}{_PART}"


def list_parquet_files(folder: Path, table: Table, prefix: str = "") -> list[Path]:
    """Return a table's finished Parquet files whose names start with `prefix`, sorted."""
    return [folder / table / name for name in list_parquet_names(folder, table, prefix)]


def list_parquet_names(folder: Path, table: Table, prefix: str = "") -> list[str]:
    """Return the file names of `list_parquet_files`."""
    with contextlib.suppress(FileNotFoundError):
        # This runs for each block on thousands of files. Building a Path for each would take four times as long.
        names = os.listdir(folder / table)  # noqa: PTH208
        return [name for name in sorted(names) if name.startswith(prefix) and name.endswith(_PART)]
    return []


def list_tables(folder: Path) -> list[Table]:
    """Return the tables that have at least one Parquet file."""
    return [table for table in get_args(Table) if list_parquet_files(folder, table)]


def partial_parquet_file_path(path: Path) -> Path:
    """Return the temporary path of a Parquet file that is still being written."""
    return path.with_suffix(_PARTIAL)


def shard_path(path: Path, number: int) -> Path:
    """Return the path of one load generator's Parquet file (a shard), in a load with several generators."""
    return path.with_stem(f"{path.stem}-{number}")


def is_shard(part: Path, of: Path) -> bool:
    """Return whether `part` is one of the per-generator files into which the Parquet file `of` is split."""
    is_load_table = of.parent.name in ("ops", "timings", "scripts")
    return part.parent == of.parent and is_load_table and part.stem.removeprefix(f"{of.stem}-").isdecimal()


def write_log_path(folder: Path, block: int) -> Path:
    """Return the path of the client-side transaction log of a block in progress."""
    return folder / WRITE_LOGS / f"{block_prefix(block)}{_WRITE_LOG}"


def list_write_logs(folder: Path, prefix: str = "") -> list[Path]:
    """Return the client-side transaction logs still on disk whose names start with `prefix`, sorted."""
    return sorted((folder / WRITE_LOGS).glob(f"{prefix}*{_WRITE_LOG}"))


def make_key_log_path(folder: Path) -> Path:
    """Return an unused path for one load generator's log of the keys that it wrote over HTTP."""
    return folder / KEY_LOGS / f"{os.urandom(8).hex()}.jsonl"


def list_key_logs(folder: Path) -> list[Path]:
    """Return the logs of the keys that were written over HTTP, sorted."""
    return sorted((folder / KEY_LOGS).glob("*.jsonl"))


def make_audit_path(folder: Path) -> Path:
    """Return an unused path for an audit. It sorts after the existing ones, even if the clock was set back."""
    last = max((int(file.name[:6]) for file in list_audits(folder)), default=0)
    return folder / AUDITS / f"{last + 1:06d}-{os.urandom(8).hex()}.json"


def list_audits(folder: Path) -> list[Path]:
    """Return the files of the stored audits, oldest first."""
    return sorted((folder / AUDITS).glob(f"{'[0-9]' * 6}-*.json"))


def writer_target_file_path(folder: Path, block: int) -> Path:
    """Return the path of the file that tells a block's writers which node to use."""
    return folder / WRITE_LOGS / f"{block_prefix(block)}{_ROUTE}"


def parse_block_number(path: Path) -> int | None:
    """Return the block number in the name of a transaction log or Parquet file; None if the name has none."""
    number = path.stem.removeprefix(_BLOCK).split("-")[0]
    return int(number) if number.isdecimal() and path.stem.startswith(_BLOCK) else None


def list_block_files(folder: Path) -> list[Path]:
    """Return the files of all blocks, finished or not: Parquet files, write logs and the writers' target files."""
    return [file for name in (*BLOCK_TABLES, WRITE_LOGS) for file in sorted((folder / name).glob(f"{_BLOCK}*"))]


def live_stats_path(folder: Path, block: int) -> Path:
    """Return the file to which a block's load generators write live statistics for a notebook."""
    return folder / f".live-{block:04d}.jsonl"


def make_stop_file_path(folder: Path) -> Path:
    """Return an unused path for a stop file. A load generator stops when that file is created."""
    path = folder / f".stop-{time.monotonic_ns():x}"
    path.unlink(missing_ok=True)
    return path


def log_path(folder: Path, server: str) -> Path:
    """Return the path of a server's saved log."""
    return folder / LOGS / f"{server}.log"


def comparison_path(derived: Path, others: Sequence[str]) -> Path:
    """Return the path, without a suffix, of the notebook and HTML page that compare this run with others."""
    more = f"-and-{len(others) - 1}-more" if len(others) > 1 else ""
    return derived / f"compared-with-{others[0]}{more}"
