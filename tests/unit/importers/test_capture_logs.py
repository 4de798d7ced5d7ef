"""labkit capture on realistic server logs, without a server."""

import bz2
import gzip
import json
import lzma
from collections.abc import Callable
from pathlib import Path

import pytest
from fixtures.command_line import invoke
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit.errors import BadInput
from labkit.importers.capture import normalization
from labkit.loadgen.workloads.script.script_files import read_script_mix

PREFIX = "2026-01-01 10:00:00.000 UTC [7] app@shop "
LOG = f"""\tof an entry that began in the file before
{PREFIX}LOG:  duration: 0.020 ms  parse S_1: SELECT a FROM t WHERE b = $1
{PREFIX}LOG:  duration: 0.020 ms  bind S_1: SELECT a FROM t WHERE b = $1
{PREFIX}DETAIL:  parameters: $1 = 'x'
{PREFIX}LOG:  duration: 0.020 ms  execute S_1/C_2: SELECT a FROM t WHERE b = $1
{PREFIX}DETAIL:  parameters: $1 = 'Zürich'', $2 = ''
\tLOG:  statement: SELECT 1'
{PREFIX}LOG:  duration: 0.020 ms  execute fetch from S_1/C_2: SELECT a FROM t WHERE b = $1
{PREFIX}LOG:  00000: statement: BEGIN; select 'a;b' FROM u WHERE c IN (1, 2);
\tselect 'a;b'
\t  FROM u WHERE c IN (3); COMMIT
{PREFIX}LOG:  duration: 0.100 ms
{PREFIX}ERROR:  relation "v" does not exist
{PREFIX}STATEMENT:  SELECT * FROM v
{PREFIX}LOG:  statement: SELECT 'cut"""


@pytest.fixture(autouse=True)
def no_server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("LABKIT_ATTACH", raising=False)
    monkeypatch.chdir(tmp_path)


SAVED: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: text.encode("utf-16"),
    "latin1": lambda text: text.encode("latin1"),
    "gzip": lambda text: gzip.compress(text.encode()),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode()),
}


@pytest.mark.parametrize("saved", SAVED)
def test_each_call_counts_once_in_any_encoding_or_compression(saved: str) -> None:
    Path("log").write_bytes(SAVED[saved](LOG))
    found = json.loads(invoke("capture", "log", "--json", "--encoding", "latin1").stdout)
    assert [each["calls"] for each in found["left_out"]] == [2, 1]
    mix = read_script_mix(str(Path("captured").absolute()))
    assert (mix.name, mix.weights) == ("captured", (2, 1))
    assert all(sql in mix.scripts[0].text for sql in ["IN (1, 2);", "IN (3);"])
    assert "b = E'Zürich'', $2 = ''\\u000aLOG:  statement: SELECT 1';" in mix.scripts[1].text


def test_slow_query_log_is_flagged_and_values_are_sampled_uniformly() -> None:
    lines = (f"{PREFIX}LOG:  duration: 250.0 ms  statement: SELECT a FROM t WHERE b = {n}\n" for n in range(2000))
    Path("log").write_text("".join(lines))
    assert "weights are those of slow calls" in invoke("capture", "log").output
    values = Path("captured/01_select_t.sql").read_text().partition("{")[2].partition("}")[0].split(",")
    assert len(set(values)) == 100
    assert 35 < sum(int(value) < 1000 for value in values) < 65


def test_all_invalid_options_and_an_existing_output_folder_are_reported_together() -> None:
    Path("captured").mkdir()
    said = invoke("capture", "missing", "--most", "129", "--values", "0", "--seconds", "nan", "--encoding", "rot13")
    assert said.exit_code == 2
    assert "7 problems" in said.output
    assert "LABKIT_ATTACH" in invoke("capture", "-o", "new").output


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "log_min_duration_statement"),
        (bytes(range(256)) * 9, "log_min_duration_statement"),
        (f"{PREFIX}LOG:  Dauer: 0.1 ms  Anweisung: SELECT 1\n".encode(), "lc_messages"),
        (gzip.compress(LOG.encode())[:-20], "cannot be read"),
        (b"PK\x03\x04\0\0", "zip archive"),
        (f"{PREFIX}LOG:  execute a: SELECT a FROM t WHERE b = $1\n".encode(), "log_parameter_max_length"),
    ],
    ids=["empty", "binary", "German", "cut", "zip", "no values"],
)
def test_unusable_log_is_refused_with_the_cause(content: bytes, cause: str) -> None:
    Path("log").write_bytes(content)
    said = invoke("capture", "log")
    assert (said.exit_code, cause in said.output, Path("captured").exists()) == (2, True, False)


def scripts_of(log: str) -> tuple[str, str]:
    """Capture the log, and return the text of all scripts and the command's output."""
    Path("log").write_bytes(f"{PREFIX}LOG:  duration: 9.0 ms  statement: SELECT 1\n{log}".encode())
    said = invoke("capture", "log")
    assert said.exit_code == 0, said.output
    return "".join(file.read_text() for file in sorted(Path("captured").glob("*.sql"))), said.output


SENT = f"{PREFIX}LOG:  statement: "
NEVER_RAN = {
    "unknown prefix": f"db > {SENT}DELETE FROM t\ndb > \tWHERE a = '\ndb > \tLOG:  statement: DELETE FROM t --'\n",
    "lost syslog chunk": f"h postgres[7]: [5-1] {SENT}DELETE FROM t\nh postgres[7]: [5-3] #011AND a = 1\n",
    "spaces for a tab": f"{SENT}DELETE FROM t\n    WHERE a = 1\n",
    "end of the file": f"{SENT}DELETE FROM t",
    "escaped quote": f"{SENT}SELECT 'x\\'; DELETE FROM t; --'\n",
    "continued text": f"{SENT}SELECT E'a'\n\t'b\\'; DELETE FROM t; --'\n",
    "body": f"{SENT}CREATE PROCEDURE p() BEGIN ATOMIC SELECT 2; DELETE FROM t; END\n",
}


@pytest.mark.parametrize("case", NEVER_RAN)
def test_statement_fragments_and_literals_never_become_scripts(case: str) -> None:
    scripts, said = scripts_of(NEVER_RAN[case])
    assert "DELETE" not in scripts
    assert "Left out" in said
    assert "slow calls" in said  # although some have no duration


def test_passwords_are_redacted_from_scripts() -> None:
    sent = [
        "UPDATE users SET password = 'hunter2', name = 'kept' WHERE id = 1",
        """INSERT INTO users ("name", "passwordHash") VALUES ('kept', md5('hunter2'))""",
        "INSERT INTO users (name, pwd) SELECT * FROM unnest('{kept,b}'::text[], '{hunter2,hunter3}'::text[])",
        "SELECT password FROM users WHERE name = 'kept' AND api_key IN ('hunter2', 'hunter3')",
        "SELECT pgp_sym_decrypt(card, 'hunter2') FROM users",
    ]
    scripts, _ = scripts_of("".join(f"{SENT}{sql}\n" for sql in sent))
    assert (scripts.count("kept"), "hunter" in scripts, "'{0,0}'" in scripts) == (4, False, True)


def test_redacted_tokens_stay_distinct_for_unique_columns() -> None:
    scripts, _ = scripts_of("".join(f"{SENT}UPDATE users SET token = 'hunter{n}' WHERE id = {n}\n" for n in (7, 8)))
    assert all(sql in scripts for sql in ["'0' WHERE id = 7", "'1' WHERE id = 8"])


def test_writes_inside_ctes_or_functions_are_marked_and_interval_parameters_keep_their_type() -> None:
    writes = ["WITH RECURSIVE r AS (SELECT 1 a) CYCLE a SET c USING p DELETE FROM t", "SELECT * FROM search(1, 2)"]
    read = f"{PREFIX}LOG:  execute a: SELECT now() - $1\n{PREFIX}DETAIL:  parameters: $1 = '3 days'\n"
    scripts, _ = scripts_of("".join(f"{SENT}{sql}\n" for sql in writes) + read)
    assert scripts.count("-- writes") == 2
    assert "now() - '3 days'::interval;" in scripts


def test_workload_folder_with_an_empty_weights_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "weights.txt").write_text("\n")
    with pytest.raises(BadInput, match="lists no script"):
        read_script_mix(str(tmp_path))


@settings(max_examples=200)
@given(st.text("'\"\\:;$-/*\n aé1", max_size=12))
def test_quoted_literal_round_trips_and_contains_no_pgbench_variable(text: str) -> None:
    constant = normalization.quote_literal(text)
    assert normalization.normalize_sql(f"SELECT {constant} -- it's") == [
        (f"SELECT {normalization.PLACEHOLDER}", (constant,))
    ]
    assert normalization.unquote_literal(constant) == text
    written = normalization.escape_for_pgbench(constant)
    assert normalization.normalize_sql(written) == [(normalization.PLACEHOLDER, (written,))]
    assert not any(each in written for each in (":a", ":é", "\n"))
    assert normalization.escape_for_pgbench(written) == written
