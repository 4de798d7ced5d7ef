"""Passwords are removed from the log of a Compose project's server."""

import pytest

from labkit._internal.secret_masking import redact_passwords
from labkit.clusters.providers.compose.logins import select_distinctive_secrets


@pytest.mark.parametrize(
    "line",
    [
        'parameter "primary_conninfo" changed to "user=replicator password=hunter2 host=db"',
        r'''parameter "primary_conninfo" changed to "password='a \' hunter2' host=db"''',
        "STATEMENT:  ALTER SYSTEM SET primary_conninfo = 'password=''a hunter2'' host=db'",
        r"STATEMENT:  ALTER SYSTEM SET primary_conninfo = E'password=''a\\'' hunter2'' host=db'",
        "STATEMENT:  CREATE ROLE r PASSWORD 'it''s hunter2'; -- db",
        "connecting to postgresql://app:hunter2@db/social",
    ],
)
def test_unknown_password_is_recognized_by_its_context(line: str) -> None:
    redacted = redact_passwords(line, ["password"])
    assert "hunter2" not in redacted
    assert "db" in redacted


def test_known_password_is_removed_anywhere_and_other_text_is_kept() -> None:
    line = 'password authentication failed for user "postgres"'
    assert (
        redact_passwords(f"{line} hunter2", select_distinctive_secrets(["hunter2", "postgres", "a", ""]))
        == f"{line} ********"
    )
