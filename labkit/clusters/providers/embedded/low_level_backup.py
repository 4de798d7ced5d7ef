"""A base backup without pg_basebackup: the files of a running primary on this machine, copied in backup mode.

It follows "Making a Base Backup Using the Low Level API" in PostgreSQL's manual. The WAL written during the backup is
copied last. Replaying it repairs the files that changed while they were being copied.
"""

import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.replication import wal
from labkit.clusters.system import conf_files, server_account_files
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ClusterError

_EMPTY_FOLDERS = ("pg_wal", "pg_replslot", "pg_dynshmem", "pg_notify", "pg_serial", "pg_snapshots", "pg_subtrans")
_EXCLUDED_FILES = ("postmaster.pid", "postmaster.opts", "backup_label", "backup_manifest")
# Lists the tablespaces that prevent a backup. A tablespace outside the data directory always does. An in-place
# tablespace does if allow_in_place_tablespaces is off, because the replica would then not start.
_TABLESPACES_QUERY = """
SELECT spcname FROM pg_tablespace, pg_tablespace_location(oid) AS folder
WHERE folder ^@ '/' OR (folder <> '' AND current_setting('allow_in_place_tablespaces', true) <> 'on') ORDER BY 1"""


def check_no_tablespaces(primary: sql.Connection, node: str) -> None:
    """Raise ClusterError if the primary has tablespaces: a replica on this machine would need the same folders."""
    if names := ", ".join(name for (name,) in primary.execute(_TABLESPACES_QUERY)):
        reason = f"the primary cannot be copied: a replica on this machine would share its tablespaces ({names})"
        raise ClusterError(reason, node=node, remedy=make_text_remedy("drop the tablespaces first"))


def take_base_backup(
    primary: sql.Connection, target: Path, account: ServerAccount, settings: Mapping[str, str]
) -> None:
    """Copy the primary's data directory to `target`, and configure the copy as a replica with `settings`.

    The caller must first call `check_no_tablespaces`, and create a replication slot that retains the WAL. The copy is
    moved to `target` once it is complete. It is not fsynced, because the server does that before recovery. After an
    error, backup mode ends when the connection closes. Raises ClusterError, OSError.
    """
    source = Path(sql.read_settings(primary, ["data_directory"])["data_directory"])
    staging = target.with_suffix(".new")
    shutil.rmtree(staging, ignore_errors=True)  # remove the remains of an interrupted backup
    try:
        primary.execute("SELECT pg_backup_start('labkit', true)")
        _copy_folder(source, staging)
        ((label, last_segment),) = primary.execute("SELECT labelfile, pg_walfile_name(lsn) FROM pg_backup_stop(false)")
        first_segment = label.partition("(file ")[2][:24]  # from the line "START WAL LOCATION: … (file SEGMENT)"
        for file in (source / "pg_wal").iterdir():
            if file.suffix == ".history" or (
                wal.is_segment_file_name(file.name) and first_segment <= file.name <= last_segment
            ):
                shutil.copyfile(file, staging / "pg_wal" / file.name)
        (staging / "backup_label").write_bytes(label.encode())
        (staging / "standby.signal").touch()
        with (staging / "postgresql.auto.conf").open("a", encoding="utf-8") as auto_conf:
            auto_conf.write(conf_files.render_settings(settings))
        _chown_tree(staging, account)
        server_account_files.move_data_directory(staging, target, account)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _copy_folder(source: Path, target: Path) -> None:
    target.mkdir(mode=0o700)
    if source.name in _EMPTY_FOLDERS:
        return
    for entry in list(os.scandir(source)):
        if entry.name in _EXCLUDED_FILES or entry.name.startswith("pgsql_tmp"):
            continue
        with contextlib.suppress(FileNotFoundError):  # deleted meanwhile; WAL replay would delete the copy too
            if entry.is_dir(follow_symlinks=False):
                _copy_folder(Path(entry.path), target / entry.name)
            elif entry.is_file(follow_symlinks=False):
                shutil.copyfile(entry.path, target / entry.name)


def _chown_tree(folder: Path, account: ServerAccount) -> None:
    """Make `account` the owner of a folder tree. Change the top folder last, to keep `account` out until then."""
    for path in folder.iterdir():
        if path.is_dir():
            _chown_tree(path, account)
        else:
            path.chmod(0o600)
            account.chown(path)
    account.chown(folder)
