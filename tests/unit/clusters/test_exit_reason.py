"""The reason for a server's exit is never the error of one session, or of an earlier start."""

import pytest

from labkit.clusters.providers.server_exits import find_exit_reason

START = "[1] LOG:  starting PostgreSQL 18.6\n"
REFUSAL = "[3] FATAL:  the database system is starting up\n"
FAILED_RECOVERY = (
    f"{START}[2] FATAL:  could not extend file\n{REFUSAL}"
    "[1] LOG:  startup process (PID 2) exited with exit code 1\n[1] LOG:  database system is shut down\n"
)


@pytest.mark.parametrize(
    ("log", "reason"),
    [
        (FAILED_RECOVERY, "could not extend file"),
        (FAILED_RECOVERY + START + REFUSAL, ""),
        (FAILED_RECOVERY + "[4] FATAL:  could not write lock file", "could not write lock file"),
        (START + "[5] PANIC:  could not write to file\n" + REFUSAL, "could not write to file"),
    ],
)
def test_exit_reason(log: str, reason: str) -> None:
    assert find_exit_reason(log) == reason
