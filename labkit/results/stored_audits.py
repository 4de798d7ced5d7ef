"""The results of `labkit.audit` that are stored with a run, and the choice of the one that leads its summary.

Each audit is a file of its own with its own digest. So run.json stays unchanged, and concurrent audits need no lock.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from pydantic import AwareDatetime

from labkit._internal import files
from labkit.results import digests, layout, sanitize
from labkit.results.schema.base import StoredModel

if TYPE_CHECKING:
    import pandas as pd

AuditedRole = Literal[
    "promoted node",
    "freshest replica",  # no primary responded, and no running replica had more WAL
    "original primary",  # the primary at the start of the load, and no other node responded as primary
    "streaming replica",  # it had caught up with a primary
    "lagging replica",
    "disconnected replica",  # it did not stream from a live primary when the audit began
    "old primary",
    "standalone node",
    "restored node",  # any node after `undo_failover`
]
"""The role of a node when it was audited."""
SKIPPED_WAIT_CAUSE = (
    "the backend acknowledged rows without waiting for a replica: it responds before COMMIT, cancels the wait, or "
    "lowers `synchronous_commit`"
)
"""Why rows were lost although replication was synchronous, and the audited node was the freshest replica."""
FAILOVER_ROLES = ("promoted node", "freshest replica")
_CURRENT_ROLES = (*FAILOVER_ROLES, "original primary", "streaming replica")
_COLUMN_TYPES = {
    "node": "str",
    "time": "datetime64[ns, UTC]",
    **dict.fromkeys(("acknowledged", "lost", "unknown"), "int64"),
    **dict.fromkeys(("passed", "valid", "leading"), "bool"),
    "text": "str",
}


class StoredAudit(StoredModel):
    """The counts of one `RowAudit`, and the circumstances that decide what they prove."""

    node: str
    time: AwareDatetime
    role: AuditedRole
    request: str  # the audited HTTP request; empty unless several requests have a key
    acknowledged: int
    lost: int
    unknown: int
    passed: bool
    valid: bool  # the audit shows whether the node lost rows
    remarks: tuple[str, ...]  # the warnings, and any defect other than lost rows
    column: str = ""  # the column with the keys of an HTTP request, with its schema and table
    timeline: int | None = None  # the node's timeline; None if it is unknown
    fork_lsn: int | None = None  # where that timeline began, because two promotions can choose the same ID
    rows_verified: bool = False  # the rows that were found are the acknowledged ones, not others with the same keys
    skipped_wait: bool = False  # `SKIPPED_WAIT_CAUSE` explains the loss
    corrected: bool = False  # set by `read_audits`, and not stored: a later audit found missing rows of this one

    @property
    def is_conclusive(self) -> bool:
        """Whether the audit shows what the cluster lost, and not only what one node lacks."""
        return self.valid and self.role in _CURRENT_ROLES

    def corrects(self, earlier: StoredAudit) -> bool:
        """Return whether this audit found rows that arrived after `earlier`, on the same node and timeline."""
        return (
            self.lost < earlier.lost
            and self.rows_verified
            and self.role != "restored node"
            and (self.is_conclusive or not self.lost)
            and self.timeline is not None
            and all(self[name] == earlier[name] for name in ("node", "timeline", "fork_lsn", "request", "column"))
        )

    def describe_counts(self) -> str:
        """Return a phrase such as `3 of 90 acknowledged rows are lost on the promoted node pg2`."""
        rows = f"acknowledged rows of {self.request}" if self.request else "acknowledged rows"
        state = f"{'is' if self.lost == 1 else 'are'} {'lost' if self.is_conclusive else 'missing'}"
        return f"{self.lost:,} of {self.acknowledged:,} {rows} {state} on the {self.role} {self.node}"

    def describe(self) -> str:
        """Return the counts, their cause and the remarks as sentences."""
        cause = f" Cause: {SKIPPED_WAIT_CAUSE}." if self.skipped_wait and self.valid else ""
        remarks = f" {'Warning' if self.valid else 'Not valid'}: {'; '.join(self.remarks)}." if self.remarks else ""
        return f"{self.describe_counts()}.{cause}{remarks}"


def save_audit(folder: Path, audit: StoredAudit) -> None:
    """Add an audit to the run in `folder`. Raises OSError."""
    content = audit.as_json() | {"seal": digests.hash_run_record(audit.model_dump_json(exclude_unset=True))}
    (file := layout.make_audit_path(folder)).parent.mkdir(exist_ok=True)
    files.write_atomically(file, json.dumps(content, indent=1, ensure_ascii=False))


def read_audits(folder: Path) -> list[StoredAudit]:
    """Return the audits of the run in `folder`, oldest first. One that a later audit corrects is no longer valid.

    Raises RunDamaged, because a skipped file could hide a loss.
    """
    audits = []
    for file in layout.list_audits(folder):
        sanitize.check_directory_entry(file)
        try:
            content = file.read_bytes()
            audit = StoredAudit.model_validate_json(sanitize.escape_control_characters_in_json(content, file))
        except (OSError, ValueError, RecursionError) as error:
            raise digests.make_damage_error(file, "cannot be read as an audit") from error
        if audit.get("seal") != digests.hash_run_record(content):
            raise digests.make_damage_error(file, digests.MISMATCH)
        audits.append(audit)
    for index, audit in enumerate(audits):
        if found := [audit.lost - later.lost for later in audits[index + 1 :] if later.corrects(audit)]:
            remark = f"a later audit found {max(found):,} of the missing rows"
            audits[index] = audit.with_changes(corrected=True, valid=False, remarks=(remark,))
    return audits


def find_leading_audit(audits: Sequence[StoredAudit]) -> StoredAudit | None:
    """Return the first valid audit on a promoted node or on the freshest replica, if there is one.

    The original primary has the rows that a failover loses, so it leads only if neither of those was audited.
    """
    candidates = [audit for audit in audits if audit.role in FAILOVER_ROLES and not audit.corrected] or audits
    return next((audit for audit in candidates if audit.is_conclusive), None)


def tabulate_audits(folder: Path) -> pd.DataFrame:
    """Return the DataFrame of `Run.audits`."""
    import pandas as pd  # imported late: processes that only write runs do not need it

    audits = read_audits(folder)
    leading = find_leading_audit(audits)
    rows = [audit.model_dump() | {"leading": audit is leading, "text": audit.describe()} for audit in audits]
    return pd.DataFrame(rows, columns=list(_COLUMN_TYPES)).astype(_COLUMN_TYPES)
