"""Results of a `promotion-crash` run: the client's error message, next to the log line that explains it."""

import pandas as pd

from labkit._internal.number_formatting import UNKNOWN
from labkit.analysis.formatting import TextTable
from labkit.results.schema import PromotionAttemptBlock, TamperingCause
from labkit.results.store import Run

CAUSE_DESCRIPTIONS: dict[TamperingCause, str] = {
    "deleted": "standby.signal was deleted by hand",
    "mounted": "standby.signal is bind-mounted as a single file",
    "immutable": "standby.signal is immutable (chattr +i)",
    "sticky": "standby.signal and its sticky directory belong to another user",
    "unwritable": "the data directory is not writable for the server",
    "foreign": "standby.signal belongs to another user, but the server's user owns the data directory",
}
REFERENCE_REPORT_ERROR = "terminating connection because of crash of another server process"
"""The error that pg_promote() gave in the 2023 homework report that labkit reproduces. Its author found no cause."""


def list_promotion_attempts(run: Run) -> list[PromotionAttemptBlock]:
    """Return the run's pg_promote() attempts, except those skipped for lack of permission to damage standby.signal."""
    return [block for block in run._blocks_of(PromotionAttemptBlock) if block.tried]


def describe_outcome(block: PromotionAttemptBlock) -> str:
    """Describe the result of pg_promote(): promoted, crashed or refused."""
    return "promoted" if block.promoted else "crashed" if block.crashed else "refused; it stays a replica"


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate, for each state of standby.signal, the preflight check, what pg_promote() did, and the final role."""
    rows = {}
    for block in run._blocks_of(PromotionAttemptBlock):
        if not block.tried:
            rows[CAUSE_DESCRIPTIONS[block.cause]] = {"pg_promote()": f"not tried: {block.reason}"}
            continue
        rows[CAUSE_DESCRIPTIONS[block.cause]] = {
            "preflight": "warned" if block.preflight else "no objection",
            "pg_promote()": describe_outcome(block),
            "the original's message": "yes" if REFERENCE_REPORT_ERROR in block.client else "no",
            "after the repair": block.repaired or UNKNOWN,
        }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index").fillna(UNKNOWN))


def tabulate_client_and_server_errors(run: Run) -> pd.DataFrame:
    """Return psql's output for each pg_promote() attempt, next to the server log line that explains it."""
    rows = {}
    for block in list_promotion_attempts(run):
        reason = [line for line in block.log if "standby.signal" in line or "ERROR" in line]
        rows[CAUSE_DESCRIPTIONS[block.cause]] = {
            "the client sees": block.client.replace("\t", "").replace("\n", " ⏎ "),
            "the server's log": reason[0].split("  ")[-1] if reason else UNKNOWN,
        }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_preflight_warnings(run: Run) -> pd.DataFrame:
    """Return the warnings of labkit's pre-promotion check for each tested state of standby.signal."""
    rows = {
        CAUSE_DESCRIPTIONS[block.cause]: "; ".join(block.preflight) or "no objection"
        for block in list_promotion_attempts(run)
    }
    return TextTable(pd.DataFrame({"preflight": rows}))


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return one row with counts of the pg_promote() attempts, one attempt per state of standby.signal.

    `tried` counts all attempts, `crashes` those that crashed the server, `warned` those that the pre-promotion check
    warned of, and `repaired` those whose replica ended up as primary. The row also has the columns that all experiments
    share: workload, arm, requests_per_s and p99_ms. The last two are NaN, because this experiment runs no load.
    """
    blocks = list_promotion_attempts(run)
    row = {"workload": "pg_promote", "arm": "set-ups", "requests_per_s": float("nan"), "p99_ms": float("nan")}
    row |= {
        "tried": len(blocks),
        "crashes": sum(1 for block in blocks if block.crashed),
        "warned": sum(1 for block in blocks if block.preflight),
        "repaired": sum(1 for block in blocks if block.repaired == "primary"),
    }
    return pd.DataFrame([row])


def find_validity_problems(run: Run) -> list[str]:
    """Return a problem for each crash that the pre-promotion check missed, and each replica that stayed broken."""
    problems = []
    for block in list_promotion_attempts(run):
        if block.crashed and not block.preflight:
            problems.append(f"the preflight did not see that {CAUSE_DESCRIPTIONS[block.cause]}")
        if not block.promoted and block.repaired != "primary":
            problems.append(f"the replica could not be repaired where {CAUSE_DESCRIPTIONS[block.cause]}")
    return problems
