"""Random walks over cluster operations and faults, with invariants checked after every step."""

import subprocess
import sys
from pathlib import Path

import pytest

WALKS = 1
"""`make walks` takes as many as there is time for."""

KNOWN = {
    "the old primary needs WAL that is gone": (
        "2 nodes; commits wait for ANY 1, on; kill the primary; labkit failover; WAL is recycled; labkit rejoin pg1"
    ),
    "a reader blocks the first candidate": (
        "3 nodes; writers rest; a reader blocks the replay of pg3; a reader blocks the replay of pg2; "
        "kill the primary; labkit failover"
    ),
    "a failover is aborted while a replica is dead": (
        "3 nodes; commits wait for ANY 2, on; stop pg1; labkit failover, ended before its side effect 4; labkit up; "
        "kill pg2"
    ),
    "the candidate has a recovery target, and the log another time zone": (
        "2 nodes; pg1 logs in Asia/Kathmandu; commits wait for ANY 1, on; pg2 has a recovery target ahead; "
        "kill the primary; labkit failover"
    ),
    "only a subscriber has acknowledged the last commits": (
        "2 nodes; a subscriber is added; the subscriber alone acknowledges commits; kill the primary; labkit failover"
    ),
}
"""State that once violated an invariant -> the shortest walk that reaches it, as `make walks` prints it.

A state that has its own scenario in test_failover_*.py needs no walk.
"""


def run_walks(*arguments: str) -> str:
    """Run the walks, assert that every invariant holds, and return their output."""
    command = [sys.executable, "-m", "walks", *arguments]
    taken = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert taken.returncode == 0, taken.stdout + taken.stderr
    return taken.stdout


@pytest.mark.long
@pytest.mark.timeout(900)
def test_recorded_fault_sequences_violate_no_cluster_invariant() -> None:
    taken = run_walks("--workers=1", "--again", *KNOWN.values()).splitlines()
    assert [state for state, walk in KNOWN.items() if walk not in taken] == [], "a step could not be taken"


@pytest.mark.before_release
@pytest.mark.long
@pytest.mark.timeout(900)
def test_random_fault_sequence_violates_no_cluster_invariant() -> None:
    """Under any fault: there is one primary, every loss of acknowledged rows is reported, and commits finish."""
    run_walks(str(WALKS))
