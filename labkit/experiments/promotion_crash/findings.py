"""What a run of `promotion-crash` says: the client's message beside the log line that explains it."""

from __future__ import annotations

import pandas as pd

from labkit._internal import deprecation
from labkit.analysis.words import UNKNOWN, Words
from labkit.results.schema import AttemptBlock, Cause
from labkit.results.store import Run

deprecation.names(__name__)

MEANING: dict[Cause, str] = {
    "deleted": "standby.signal was deleted by hand",
    "mounted": "standby.signal is bind-mounted as a single file",
    "immutable": "standby.signal is immutable (chattr +i)",
    "sticky": "standby.signal and its sticky directory belong to another user",
    "unwritable": "the data directory is not writable for the server",
    "foreign": "standby.signal belongs to another user, its directory to the server",
}
ORIGINAL = "terminating connection because of crash of another server process"
"""The first line of what the original report's author saw, and could not explain."""


def tried(run: Run) -> list[AttemptBlock]:
    """The set-ups that this machine allowed."""
    return [block for block in run.blocks_of(AttemptBlock) if block.tried]


def outcome(block: AttemptBlock) -> str:
    """What pg_promote() did."""
    return "promoted" if block.promoted else "crashed" if block.crashed else "refused; it stays a replica"


def table(run: Run) -> pd.DataFrame:
    """One row per set-up: whether the preflight warned, what pg_promote() did, and the role after the repair."""
    rows = {}
    for block in run.blocks_of(AttemptBlock):
        if not block.tried:
            rows[MEANING[block.cause]] = {"pg_promote()": f"not tried: {block.reason}"}
            continue
        rows[MEANING[block.cause]] = {
            "preflight": "warned" if block.preflight else "no objection",
            "pg_promote()": outcome(block),
            "the original's message": "yes" if ORIGINAL in block.client else "no",
            "after the repair": block.repaired or UNKNOWN,
        }
    return Words(pd.DataFrame.from_dict(rows, orient="index").fillna(UNKNOWN))


def messages(run: Run) -> pd.DataFrame:
    """What the person at psql sees, line by line, and what the server's log says at that moment."""
    rows = {}
    for block in tried(run):
        reason = [line for line in block.log if "standby.signal" in line or "ERROR" in line]
        rows[MEANING[block.cause]] = {
            "the client sees": block.client.replace("\t", "").replace("\n", " ⏎ "),
            "the server's log": reason[0].split("  ")[-1] if reason else UNKNOWN,
        }
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def warnings(run: Run) -> pd.DataFrame:
    """What preflight says beforehand."""
    rows = {MEANING[block.cause]: "; ".join(block.preflight) or "no objection" for block in tried(run)}
    return Words(pd.DataFrame({"preflight": rows}))


def headline(run: Run) -> pd.DataFrame:
    """One row: workload, arm, requests_per_s and p99_ms (nothing is loaded here), crashes, warned, repaired."""
    blocks = tried(run)
    row = {"workload": "pg_promote", "arm": "set-ups", "requests_per_s": float("nan"), "p99_ms": float("nan")}
    row |= {
        "tried": len(blocks),
        "crashes": sum(1 for block in blocks if block.crashed),
        "warned": sum(1 for block in blocks if block.preflight),
        "repaired": sum(1 for block in blocks if block.repaired == "primary"),
    }
    return pd.DataFrame([row])


def validity(run: Run) -> list[str]:
    """A crash that the preflight did not name, or a replica that could not be repaired."""
    problems = []
    for block in tried(run):
        if block.crashed and not block.preflight:
            problems.append(f"the preflight did not see that {MEANING[block.cause]}")
        if not block.promoted and block.repaired != "primary":
            problems.append(f"the replica could not be repaired where {MEANING[block.cause]}")
    return problems
