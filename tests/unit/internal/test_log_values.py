"""The omission of users' data from stored messages, for the forms that are hard to cause on a server."""

import pytest

from labkit._internal.log_values import omit_values_from_error, omit_values_from_log
from labkit.loadgen.http_api.secrets import excerpt_body

PREFIX = "2026-01-05 10:00:00.123 UTC [71] "


@pytest.mark.parametrize(
    ("logged", "stored"),
    [
        ("DETAIL:  Failing row contains (1, O'Neil (x)=(y),\n\tstatement: b).", "DETAIL:  Failing row contains (…)."),
        (
            'DETAIL:  Key (lower(a))=(x) is not present in table "t".',
            'DETAIL:  Key (lower(a))=(…) is not present in table "t".',
        ),
        ("DETAIL:  Remote row (1, Ann); replica identity (id)=(1).", "DETAIL:  Remote row (…)."),
        ("DETAIL:  Fehlgeschlagene Zeile enthält (1, Ann).", "DETAIL:  Fehlgeschlagene Zeile enthält (…)."),
        ("FEHLER:  ungültige Eingabesyntax für Typ uuid: »Ann«", 'FEHLER:  ungültige Eingabesyntax für Typ uuid: "…"'),
        ("ОПЕРАТОР:  SELECT 'Ann', 1.5, \"A1\", t2.b", "ОПЕРАТОР:  SELECT '…', …, \"A1\", t2.b"),
        ('ERROR:  column "a@x.org" does not exist at character 9', 'ERROR:  column "…" does not exist at character 9'),
        ('STATEMENT:  VALUES ("Ann", "a@x.org", "hunter2")', 'STATEMENT:  VALUES ("…", "…", "…")'),
        (
            f"ERROR:  syntax error at or near \"Brien\"\n{PREFIX}STATEMENT:  VALUES ('O'Brien@x', 'hash')\n"
            f"{PREFIX}ERROR:  division by zero\n{PREFIX}STATEMENT:  SELECT a / b",
            f'ERROR:  syntax error at or near "…"\n{PREFIX}STATEMENT:  …\n'
            f"{PREFIX}ERROR:  division by zero\n{PREFIX}STATEMENT:  SELECT a / b",
        ),
        (
            f"FEHLER:  Ann\n\tLee\n{PREFIX}TIPP:  Ann\n{PREFIX}ZUSAMMENHANG:  PL/pgSQL-Funktion f() Zeile 2 bei RAISE\n"
            f"{PREFIX}LOG:  checkpoint starting",
            f"FEHLER:  the text of RAISE is not stored\n{PREFIX}TIPP:  …\n"
            f"{PREFIX}ZUSAMMENHANG:  PL/pgSQL-Funktion f() Zeile 2 bei RAISE\n{PREFIX}LOG:  checkpoint starting",
        ),
        (
            f'DETAIL:  Ann\n{PREFIX}CONTEXT:  PL/Python function "f"',
            f'DETAIL:  …\n{PREFIX}CONTEXT:  PL/Python function "f"',
        ),
        ("DETAIL:  Parameters: $1 = 'a''b (', $2 = 'c)'", "DETAIL:  Parameters: $1 = '…'"),
        ('CONTEXT:  COPY t, line 2: "1\tAnn "x""', 'CONTEXT:  COPY t, line 2: "…"'),
        ("STATEMENT:  SELECT $a$Ann$a$, E'\\'Ann' /* Ann */ -- Ann", "STATEMENT:  SELECT '…', '…' /* … */ -- …"),
        ("LOG:  duration: 1.2 ms  execute s1: SELECT 17", "LOG:  duration: 1.2 ms  execute s1: SELECT …"),
        ("DETAIL:  Failed process was running: SELECT 17, 'An", "DETAIL:  Failed process was running: SELECT …, '…"),
        (
            "DETAIL:  Process 7 waits on tuple (0,1).\n\tProcess 7: DELETE FROM t WHERE id = 17",
            "DETAIL:  Process 7 waits on tuple (0,1).\n\tProcess 7: DELETE FROM t WHERE id = …",
        ),
    ],
)
def test_values_are_omitted_from_a_log(logged, stored):
    assert omit_values_from_log(PREFIX + logged) == PREFIX + stored


@pytest.mark.parametrize(
    "text",
    [
        "",
        f'{PREFIX}LOG:  parameter "synchronous_standby_names" changed to "ANY 1 (pg2, pg3)"\n',
        f"{PREFIX}LOG:  client backend (PID 71) was terminated by signal 9: Killed",
        f"{PREFIX}DETAIL:  The primary's identifier is 1, the standby's identifier is 2.",
        f'{PREFIX}STATEMENT:  START_REPLICATION SLOT "pg2" 0/3000000 TIMELINE 1',
        f'{PREFIX}ERROR:  column "emial" does not exist\n{PREFIX}STATEMENT:  SELECT "emial" FROM "Users"',
        f'{PREFIX}ERROR:  column "emial" of relation "users" does not exist',
        f"{PREFIX}ERROR:  division by zero\n{PREFIX}CONTEXT:  PL/pgSQL function raise_pay() line 2 at RETURN",
        f'{PREFIX}HINT:  Perhaps you meant to reference the column "users.email".',
        "2026-01-05 10:00:00,123 INFO: no action. I am (pg1), the leader with the lock 'a'",
    ],
)
def test_messages_about_the_servers_stay(text):
    assert omit_values_from_log(text) == text


def test_values_are_omitted_from_a_clients_error_and_a_backends_response():
    error = (
        "pg1: invalid input syntax for type integer: \"Ann\"\nLINE 1: ...nn', 'Ann'::int\n     ^\nDETAIL:  Row (Ann)."
    )
    assert (
        omit_values_from_error(error) == 'pg1: invalid input syntax for type integer: "…"\nLINE 1: …\nDETAIL:  Row (…).'
    )
    assert omit_values_from_error("there is no arm 'a' (of 2)") == "there is no arm 'a' (of 2)"
    body = b'{"detail": "Key (email)=(ann@example.org) already exists."}'
    assert excerpt_body(body, []) == '{"detail": "Key (email)=(…) already exists."}'
    misquoted = rb'{"detail": "column \"ann@example.org\" does not exist", "code": "42703"}'
    assert excerpt_body(misquoted, []) == r'{"detail": "column \"…\" does not exist", "code": "42703"}'
