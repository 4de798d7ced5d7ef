"""A base backup without pg_basebackup: the files of a running primary on this machine, copied in backup mode.

It follows "Making a Base Backup Using the Low Level API" in PostgreSQL's manual. What changes during the copy is mended
by the WAL from the start of the backup to its end, which is copied last.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from labkit._internal.remedies import advice
from labkit.clusters import sql, wal
from labkit.clusters.system import conf_files
from labkit.clusters.system.account import Account
from labkit.errors import ClusterError

_EMPTIED = ("pg_wal", "pg_replslot", "pg_dynshmem", "pg_notify", "pg_serial", "pg_snapshots", "pg_subtrans")
_LEFT_OUT = ("postmaster.pid", "postmaster.opts", "backup_label", "backup_manifest", "pgsql_tmp")
# One within the data directory can be copied, but the copy starts only where the setting is on.
_TABLESPACES = """
SELECT spcname FROM pg_tablespace, pg_tablespace_location(oid) AS folder
WHERE folder ^@ '/' OR (folder <> '' AND current_setting('allow_in_place_tablespaces', true) <> 'on') ORDER BY 1"""


def check(primary: sql.Connection, node: str) -> None:
    """Raises ClusterError if it has tablespaces: a copy on this machine would need the same folders."""
    if names := ", ".join(name for (name,) in primary.execute(_TABLESPACES)):
        reason = f"its primary cannot be copied: a copy on this machine cannot have its tablespaces ({names})"
        raise ClusterError(reason, node=node, remedy=advice("drop them first"))


def base_backup(primary: sql.Connection, target: Path, account: Account, settings: Mapping[str, str]) -> None:
    """Make `target` the data directory of a replica with these settings. A slot must hold the WAL meanwhile.

    The copy takes its place when it is whole. It need not wait for the disk: a server does that before it recovers.
    Backup mode ends with the connection at the latest. `check` comes first. Raises ClusterError, OSError.
    """
    source = Path(sql.settings(primary, ["data_directory"])["data_directory"])
    fresh = target.with_suffix(".new")
    shutil.rmtree(fresh, ignore_errors=True)  # of a copy that was cut off
    try:
        primary.execute("SELECT pg_backup_start('labkit', true)")
        _copy_folder(source, fresh)
        ((label, last),) = primary.execute("SELECT labelfile, pg_walfile_name(lsn) FROM pg_backup_stop(false)")
        first = label.partition("(file ")[2][:24]  # START WAL LOCATION: 0/02000028 (file 0000…02)
        for file in (source / "pg_wal").iterdir():
            if file.suffix == ".history" or (wal.is_segment(file.name) and first <= file.name <= last):
                shutil.copyfile(file, fresh / "pg_wal" / file.name)
        (fresh / "backup_label").write_bytes(label.encode())
        (fresh / "standby.signal").touch()
        with (fresh / "postgresql.auto.conf").open("a", encoding="utf-8") as own:
            own.write(conf_files.text(settings))
        _give(fresh, account)
        fresh.rename(target)
    finally:
        shutil.rmtree(fresh, ignore_errors=True)


def _copy_folder(source: Path, target: Path) -> None:
    target.mkdir(mode=0o700)
    if source.name in _EMPTIED:
        return
    for entry in list(os.scandir(source)):
        if entry.name in _LEFT_OUT:
            continue
        with contextlib.suppress(FileNotFoundError):  # dropped meanwhile, which the WAL says too
            if entry.is_dir(follow_symlinks=False):
                _copy_folder(Path(entry.path), target / entry.name)
            elif entry.is_file(follow_symlinks=False):
                shutil.copyfile(entry.path, target / entry.name)


def _give(folder: Path, account: Account) -> None:
    """Its files first: nobody else can enter the folder until it is given too."""
    for path in folder.iterdir():
        if path.is_dir():
            _give(path, account)
        else:
            path.chmod(0o600)
            account.give(path)
    account.give(folder)
