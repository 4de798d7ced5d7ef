"""The warning that commit times measured on macOS may exclude the flush of the drive's cache."""

from __future__ import annotations

from labkit.results.schema.answer import Doubt
from labkit.results.store import Run


def unflushed_commits(run: Run) -> list[Doubt]:
    """Warn if labkit's servers ran on macOS with a `wal_sync_method` other than `fsync_writethrough`."""
    record = run.record
    if record.host is None or not record.host.os.startswith("Darwin") or record.provider == "attach":
        return []
    if {node.settings.get("wal_sync_method") for node in record.nodes if node.settings} == {"fsync_writethrough"}:
        return []
    cause = "Commit times on macOS exclude flushing the drive's cache: wal_sync_method was not fsync_writethrough"
    if record.provider == "docker":
        cause = "Commit times on macOS may exclude flushing the drive's cache: Docker's virtual machine decides that"
    return [Doubt(phrase=cause, tag="no cache flush")]
