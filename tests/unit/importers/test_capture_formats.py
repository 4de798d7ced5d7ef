"""labkit capture reads the same calls from every wrapper, and attributes durations and databases."""

import gzip
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import zip_longest
from pathlib import Path
from typing import Any

import pytest
from fixtures.command_line import invoke

from labkit._internal.statement_log.calls import assemble_logged_calls
from labkit._internal.statement_log.entries import parse_entries

LONG = f"SELECT '{'x' * 2000}', '{'é word ' * 12_000}' FROM t"
CALLS = [
    ("DELETE FROM t -- old rows\n\nWHERE colour = '#012345'", ""),
    ("SELECT a FROM t WHERE b = $1", "parameters: $1 = 'one\nLOG:  statement: two'"),
    (LONG, ""),
]


@pytest.fixture(autouse=True)
def no_server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("LABKIT_ATTACH", raising=False)
    monkeypatch.chdir(tmp_path)


def messages(prefix: str = "[{pid}]: [1-1] db=app,user=u ") -> list[list[str]]:
    """Return the stderr entries of each call. Each call has a session of its own."""
    return [
        [
            prefix.format(pid=pid) + text.replace("\n", "\n\t")
            for text in [f"LOG:  duration: 0.1 ms  execute s: {sql}", *[f"DETAIL:  {detail}"] * bool(detail)]
        ]
        for pid, (sql, detail) in enumerate(CALLS, 1)
    ]


def stderr() -> str:
    return "".join(f"{entry}\n" for message in messages() for entry in message)


def interleaved(sessions: Iterable[list[str]]) -> list[str]:
    return [line for lines in zip_longest(*sessions) for line in lines if line]


def syslog(header: str, prefix: str = "db=app,user=u ", tab: str = "#011") -> str:
    def chunks(message: list[str]) -> list[str]:
        return re.findall(rb"[^\n]{1,900}(?=\s|$)|[^\n]{900}", "\n".join(message).encode())

    sessions = (
        [header.format(pid=pid, n=n) + text.decode().replace("\t", tab) + "\n" for n, text in enumerate(chunks(one), 1)]
        for pid, one in enumerate(messages(prefix), 1)
    )
    return "".join(interleaved(sessions))


def cloud_sql() -> list[dict[str, str]]:
    entries = interleaved(messages())
    return [{"textPayload": text, "timestamp": f"2026-01-01T10:00:00.{n}Z"} for n, text in enumerate(entries)]


def cnpg() -> str:
    common = {"error_severity": "LOG", "database_name": "app"}
    records = [common | {"message": f"duration: 0.1 ms  execute s: {sql}", "detail": detail} for sql, detail in CALLS]
    return json_lines([{"msg": "Starting"}, *({"logger": "postgres", "record": record} for record in records)])


def json_lines(records: Iterable[object]) -> str:
    return "".join(f"{json.dumps(record)}\n" for record in records)


def pieces(log: str) -> list[str]:
    return re.findall(r".{0,16383}\n|.{16384}", log)


def docker(log: str) -> str:
    other = {"log": "backup done\n", "stream": "stdout"}
    return json_lines(record for piece in pieces(log) for record in ({"log": piece, "stream": "stderr"}, other))


def cri(log: str) -> str:
    tagged = (f"F {piece}" if piece.endswith("\n") else f"P {piece}\n" for piece in pieces(log))
    return "".join(f"2026-01-01T10:00:00.1Z stderr {line}" for line in tagged)


HEROKU = ' sql_error_code = 00000 database="app" application_name="db=web" '
LOGS: dict[str, Callable[[], str]] = {
    "stderr": stderr,
    "cnpg": cnpg,
    "cloud sql lines": lambda: json_lines(cloud_sql()),
    "cloud sql array": lambda: json.dumps(cloud_sql()),
    "cloud sql newest first": lambda: json.dumps(cloud_sql()[::-1], indent=2),
    "docker": lambda: docker(stderr()),
    "cnpg in docker": lambda: docker(cnpg()),
    "cnpg in cri": lambda: cri(cnpg()),
    "compose": lambda: "".join(f"db-1   | {line}\nweb-1  | GET /\n" for line in stderr().splitlines()),
    "syslog": lambda: syslog("Jan  1 10:00:00 db postgres[{pid}]: [8-{n}] "),
    "syslog without sequence": lambda: syslog("2026-01-01T10:00:00+00:00 db postgres[{pid}]: [{n}] "),
    "syslog unsplit": lambda: "".join(
        "Jan  1 10:00:00 db postgres[1]: [8] " + "\n".join(each).replace("\n", "#012").replace("\t", "#011") + "\n"
        for each in messages()
    ),
    "syslog in docker": lambda: docker(syslog("<134>1 2026-01-01T10:00:00Z db postgres {pid} - - [8-{n}] ")),
    "heroku": lambda: syslog("2026-01-01T10:00:00+00:00 app[postgres.{pid}]: [RED] [8-{n}] ", HEROKU, "\t"),
    "heroku with spaces": lambda: syslog(
        "2026-01-01T10:00:00+00:00 app[postgres.{pid}]: [RED] [8-{n}] ", " database = app sql_error_code = 00000 ", "\t"
    ),
    "heroku drain": lambda: syslog("9 <134>1 2026-01-01T10:00:00Z h app postgres.{pid} - [RED] [8-{n}] ", HEROKU, "\t"),
}


def capture(log: str, *options: str) -> dict[str, Any]:
    Path("log.gz").write_bytes(gzip.compress(log.encode()))
    done = invoke("capture", "log.gz", "--json", "--dry-run", *options)
    assert done.exit_code == 0, done.output
    return dict(json.loads(done.stdout))


@pytest.mark.slow
@pytest.mark.parametrize("name", LOGS)
def test_every_log_format_yields_the_original_calls(name: str) -> None:
    tally = Counter[str]()
    calls = list(assemble_logged_calls(parse_entries(iter(LOGS[name]().splitlines(keepends=True)), tally), tally))
    assert sorted((call.sql.strip(), call.detail.strip()) for call in calls) == sorted(CALLS)
    assert {(call.database, call.time_ms, call.is_complete) for call in calls} == {("app", 0.1, True)}
    assert capture(LOGS[name](), "--database", "app")["calls"] == 3


def test_damaged_records_are_counted_and_the_others_are_read() -> None:
    log = json.dumps(cloud_sql(), indent=1).replace('"textPayload":', '"textPayload"', 1)
    assert capture(log)["log_entries"] == {"damaged": 1, "statements": 2}


def times(found: dict[str, Any]) -> dict[str, float]:
    return {script["statement"][-1]: script["time_ms"] for script in found["scripts"]}


def test_durations_are_attributed_to_the_statement_of_the_same_session() -> None:
    found = capture(
        "[1] LOG:  duration: 50.0 ms\n"  # parse
        "[1] LOG:  execute s: SELECT $1 FROM a\n"
        "[1] DETAIL:  parameters: $1 = '1'\n"
        "[2] LOG:  statement: SELECT * FROM b\n"
        "[3] LOG:  statement: SELECT * FROM c\n"
        "[3] ERROR:  canceling statement\n"
        "[3] LOG:  duration: 50.0 ms\n"  # parse
        "[1] LOG:  temporary file: size 1\n"
        "[1] LOG:  duration: 7.0 ms\n"
        "[1] LOG:  execute fetch from s/p: SELECT $1 FROM a\n"
        "[2] LOG:  duration: 2.0 ms\n"
        "[1] LOG:  duration: 1.0 ms\n"
        "[1] LOG:  duration: 50.0 ms\n"  # parse
    )
    assert times(found) == {"a": 8, "b": 2, "c": 0}
    assert sum(found["log_entries"].values()) == 12


def test_without_session_ids_overlapping_statements_get_no_duration() -> None:
    a, b, c = (f"LOG:  statement: SELECT * FROM {table}\n" for table in "abc")
    took = "LOG:  duration: 3.0 ms\n"
    found = capture(a + b + took + took + c + took)
    assert times(found) == {"a": 0, "b": 0, "c": 3}
    assert "%p" in found["notes"][0]


@pytest.mark.parametrize(
    "prefix", ["u@{} 10.0.0.1 ", "[u@{}] ", "u@x.org@{}/psql ", "h(1):u@{}:[7]:", 'database="{}" ', "dbname={};u=v "]
)
@pytest.mark.parametrize("spaces", [" ", "  "])
def test_database_option_filters_statements_by_log_line_prefix(prefix: str, spaces: str) -> None:
    sent = [(prefix.format("app"), "a"), (prefix.format("app2"), "b"), ("", "c")]
    log = "".join(f"{before}LOG:{spaces}statement: SELECT * FROM {table}\n" for before, table in sent)
    found = capture(log, "--database", "app")
    assert (list(times(found)), [each["calls"] for each in found["left_out"]]) == (["a"], [1, 1])


def test_database_comes_from_the_connection_or_is_reported_as_unknown() -> None:
    log = "[1] LOG:  statement: SELECT * FROM a\n[2] LOG:  statement: SELECT * FROM b\n"
    assert "--database" in capture(log, "--database", "app")["notes"][0]
    connected = "[2] LOG:  connection authorized: user=u database=app\n"
    assert list(times(capture(connected + log, "--database", "app"))) == ["b"]


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        ("[1] LOG:  duration: 1.0 ms\n", "log_duration"),
        ("[1] LOG:  AUDIT: SESSION,1,1,READ,SELECT,,,SELECT 1\n", "pgAudit"),
        ("insertId,textPayload\n1,LOG:  statement: SELECT 1\n", "JSON"),
        ('{"line": "LOG:  statement: SELECT 1"}\n', "CloudNativePG"),
    ],
)
def test_unsupported_log_format_is_refused_with_the_cause(log: str, cause: str) -> None:
    Path("log").write_text(log)
    done = invoke("capture", "log")
    assert (done.exit_code, cause in done.output) == (2, True)


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.parametrize("depth", [30, 1500])
def test_deeply_nested_sql_is_captured_or_skipped_without_crashing(depth: int) -> None:
    nested = [
        "(" * depth + "'x'" + ")" * depth,
        "'x'" + " || b" * depth,
        "'x'" + "::text" * depth,
        "(SELECT " * depth + "'x'" + ")" * depth,
        "CASE WHEN b THEN " * depth + "'x'" + " END" * depth,
        "'x'" + " UNION SELECT a FROM t" * depth,
    ]
    found = capture("".join(f"LOG:  statement: SELECT a FROM t WHERE a = {sql}\n" for sql in ["1", *nested]))
    assert sum(each["calls"] for each in found["scripts"] + found["left_out"]) == 7


def test_a_guessed_encoding_is_reported() -> None:
    Path("log").write_bytes("LOG:  statement: SELECT * FROM t WHERE a = 'Поиск анкеты'\n".encode("cp1251"))
    assert "cp1251" in invoke("capture", "log").output
    assert "Поиск" in Path("captured/01_select_t.sql").read_text(encoding="utf-8")


def test_utf8_entries_keep_their_values_beside_an_entry_in_another_encoding() -> None:
    valid = "LOG:  statement: SELECT * FROM t WHERE a = 'Київ'\n".encode()
    Path("log").write_bytes(valid * 3 + "LOG:  statement: SELECT * FROM u WHERE a = 'café'\n".encode("latin1"))
    assert "was guessed" in invoke("capture", "log").output
    assert "Київ" in Path("captured/01_select_t.sql").read_text(encoding="utf-8")


def test_only_the_entry_that_cannot_be_decoded_is_left_out() -> None:
    valid = "LOG:  statement: SELECT * FROM t WHERE a = 'Київ'\n".encode()
    padding = b"LOG:  checkpoint starting: time\n" * 40_000  # more than the megabyte that the encoding is detected in
    Path("log").write_bytes(valid + padding + b"LOG:  statement: SELECT * FROM u WHERE a = 'caf\xe9'\n" + valid)
    found = json.loads(invoke("capture", "log", "--json").stdout)
    assert [script["calls"] for script in found["scripts"]] == [2]
    assert [(each["calls"], "--encoding" in each["why"]) for each in found["left_out"]] == [(1, True)]


def test_markup_of_a_copied_log_is_removed_but_values_are_kept() -> None:
    Path("log").write_text(
        "\x1b[36m[1] LOG:\x1b[0m\xa0 statement:\xa0SELECT * FROM t WHERE a = 'x'\n"
        "[1] LOG:  statement: SELECT * FROM t WHERE a = 'y\xa0z'\n",
        encoding="utf-8",
    )
    assert [script["calls"] for script in json.loads(invoke("capture", "log", "--json").stdout)["scripts"]] == [2]
    assert "y\xa0z" in Path("captured/01_select_t.sql").read_text(encoding="utf-8")
