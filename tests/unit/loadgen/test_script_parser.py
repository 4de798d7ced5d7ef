"""Parsing of pgbench scripts, and the error message for each kind of mistake."""

import pytest

from labkit.errors import BadInput
from labkit.loadgen.workloads.script.builtin_scripts import PGBENCH_BUILTIN_SCRIPTS
from labkit.loadgen.workloads.script.parser import parse_script, parse_setup
from labkit.loadgen.workloads.script.steps import (
    ExpectedNotNull,
    ExpectedRows,
    JumpStep,
    PipelineCommand,
    SetVariable,
    SleepCommand,
    Statement,
    ValuesFromQuery,
)

GOOD = r"""-- values id, city from SELECT id, city FROM users LIMIT 10;
/* a comment /* within another */ */
\set aid random(1, 100 * \
    :scale)
BEGIN;
SELECT balance, $$ :aid; $$ FROM accounts -- of one
 WHERE id = :aid AND owner = :aid::text;
-- expect rows=1
-- expect column balance is not null
\if :aid > 5
SELECT 1 AS one \gset my_
\elif :aid < 2
SELECT :my_one;
\else
\sleep 10ms
\endif
\startpipeline
SELECT 2;
\endpipeline
END
"""


def test_script_is_parsed_into_steps() -> None:
    steps = parse_script(GOOD.replace(":aid; $$", "; $$"), "good.sql").steps
    kinds = [
        ValuesFromQuery,
        SetVariable,
        Statement,
        Statement,
        JumpStep,
        Statement,
        JumpStep,
        JumpStep,
        Statement,
        JumpStep,
        SleepCommand,
    ]
    assert [type(step) for step in steps] == [*kinds, PipelineCommand, Statement, PipelineCommand, Statement]
    assert steps[0] == ValuesFromQuery(("id", "city"), "SELECT id, city FROM users LIMIT 10", 1, 25)
    balance = steps[3]
    assert isinstance(balance, Statement)
    assert balance.sql.endswith("WHERE id = $1 AND owner = $2::text")
    assert (balance.variables, balance.line) == (("aid", "aid"), 6)
    assert balance.expects == (ExpectedRows("=", 1), ExpectedNotNull("balance"))
    # \if jumps to \elif, and \elif to \else; every branch but the last jumps to the end.
    assert [step.to for step in steps if isinstance(step, JumpStep)] == [7, 11, 10, 11]


def test_directive_comments_are_recognized_in_variant_spellings() -> None:
    script = parse_script("SELECT 1;\n-- Expected: rows=1\n-- expected to be quick\n-- writes", "a.sql")
    assert script.statements[0].expects == (ExpectedRows("=", 1),)
    assert script.is_marked_as_writing


def test_server_error_positions_map_back_to_the_script() -> None:
    """Comments are sent, since some are planner hints; the server reports positions within the text it received."""
    text = (
        "SELECT 1;\n/*+ IndexScan(t) */ -- of one\n BEGIN /* two\n lines */;\nSELECT :long_name,\n :n + 1;\n/* end */"
    )
    script = parse_script(text, "a.sql", ("long_name", "n"))
    assert [step.line for step in script.statements] == [1, 3, 5]
    hinted, last = script.statements[1:]
    assert hinted.sql.startswith("/*+ IndexScan(t) */")
    assert hinted.begins_transaction
    assert last.format_position(None) == "5"
    lines = text.splitlines()
    for step in (hinted, last):
        for at, character in enumerate(step.sql, 1):
            line, column = map(int, step.format_position(str(at)).split(":"))
            assert character in "$12\n" or lines[line - 1][column - 1] == character


def test_a_statement_ends_where_pgbench_ends_it() -> None:
    body = "CREATE OR REPLACE FUNCTION f(a int) RETURNS int BEGIN ATOMIC SELECT CASE a WHEN 1 THEN 2 END; SELECT 3; END"
    rule = "CREATE RULE r AS ON INSERT TO t DO ALSO (SELECT 1; SELECT 2)"
    texts = [body, rule, "BEGIN", "SELECT a$1 FROM t)", "END"]
    assert [step.sql for step in parse_script(";\n".join(texts), "a.sql").statements] == texts


ORDINARY = """-- Expected rows: 3
-- expect this to be slow
-- values come from the catalogue
SELECT a[1:cardinality(a) - 1], a[lo:hi], a[:f(1)], a[2 :"Hi"], json_object('k':v, 'l':'w'), f(x := 1), 'HH24:MI'"""


@pytest.mark.parametrize("before", ["", "SELECT 1 AS one \\gset\n"])
def test_sql_with_colons_and_ordinary_comments_is_sent_unchanged(before: str) -> None:
    last = parse_script(before + ORDINARY, "a.sql").steps[-1]
    assert isinstance(last, Statement)
    assert (last.sql, last.variables, last.expects) == (ORDINARY.splitlines()[-1], (), ())


def test_setup_file_is_parsed_without_variables_or_directives() -> None:
    texts = ["SELECT a[:hi], ':scale'", "CREATE FUNCTION f(int) RETURNS int RETURN $1", "DO $x$ a[1:scale]; \\d $x$"]
    text = "-- expect rows=1\n-- values a from SELECT 1\n\\set ON_ERROR_STOP on\n" + ";\n".join(texts)
    assert [step.sql for step in parse_setup(text, "a.sql").statements] == texts
    with pytest.raises(BadInput, match=r"a.sql:1:1: \\connect .*psql"):
        parse_setup("\\connect shop\nSELECT 1;", "a.sql")


def test_script_sleep_time_is_estimated_from_its_sleep_commands() -> None:
    rest = "\\sleep 2\n\\if :client_id\n\\sleep 9\n\\endif\n\\sleep 3\nSELECT 1"
    assert parse_script(rest, "a.sql").estimated_sleep_s == 9
    assert parse_script(rest.replace("9", "4"), "a.sql").estimated_sleep_s == 5


def test_built_in_scripts_parse() -> None:
    assert {name: len(parse_script(text, name).statements) for name, text in PGBENCH_BUILTIN_SCRIPTS.items()} == {
        "select-only": 1,
        "simple-update": 5,
        "tpcb-like": 7,
    }


BAD = r"""\set aid randm(1, 100000 * :scale)
\set bid random(1, )
\set 1x 3
SELECT balance FROM accounts WHERE id = :aidd;
-- expect row=1
\sleep 10 minutes
\foo
\shell rm
SELECT ':aid', '12:34:56', now()::text \; SELECT 2;
\endif
\if :bid + > 3
\set x 1 < 2 < 3
SELECT 'abc;
"""
PROBLEMS = [
    "1:10: function 'randm' does not exist; did you mean random?",
    "2:20: expected a value, found ')'",
    "3:6: '1x' cannot be a variable's name",
    "4:41: variable :aidd is used before it is set; did you mean :aid?",
    "5:1: 'row=1' is not of the form `rows=1`, `rows>0` or `column NAME is not null`",
    "6:11: 'minutes' is not a unit of time; there are us, ms and s",
    r"7:1: command \foo does not exist; there are: \set, \sleep,",
    r"8:1: \shell is not supported: the shell's run time would be measured as server latency",
    "9:9: :aid within quotation marks is plain text; write :aid instead of ':aid'",
    r"9:40: \; is not supported: each statement is sent by itself; end it with a semicolon alone",
    r"10:1: \endif without \if",
    r"11:1: \if without \endif",
    "11:12: expected a value, found '>'",
    "12:14: '<' after another comparison: use parentheses",
    "13:8: the quotation mark ' is not closed",
]


def test_all_problems_are_reported_together_with_line_and_column() -> None:
    with pytest.raises(BadInput) as refused:
        parse_script(BAD, "bad.sql")
    assert len(refused.value.problems) == len(PROBLEMS)
    for problem, expected in zip(refused.value.problems, PROBLEMS, strict=True):
        assert problem.startswith(f"bad.sql:{expected}")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("\\set x 1\n", "1:1: there is no SQL statement, so nothing would be sent to a server"),
        ("\\gset\n", "1:1: \\gset must follow an SQL statement"),
        ("\\startpipeline\nSELECT 1 \\gset\n\\endpipeline\n", "2:10: \\gset cannot be used in a pipeline"),
        ("SELECT :'x';", "1:8: quoted variables are psql syntax and are not supported; write :name"),
        ("SELECT $1;", "1:8: '$1' has no meaning in a script; a variable is written as :name"),
        ("\\set n 2\nSELECT a[1:n]", "2:11: the variable :n consumes the colon; write `: :n`, or `: n` for a"),
        ("\\setrandom a 1 :n\nSELECT :a", "1:1: \\setrandom was removed in pgbench 9.6; write \\set a random(1, :n)"),
        ("SELECT 1 /* x", "1:10: the comment that begins with /* is not closed"),
        ("\\set x 9223372036854775808\nSELECT 1", "1:8: 9223372036854775808 does not fit into a bigint"),
        ("\\set x hash()\nSELECT 1", "1:8: hash takes 1 to 2 arguments, not 0"),
        ("SELECT 1\n-- expect rows=1\n;", "2:1: -- expect is inside a statement; end the statement with a semicolon"),
        ("SELECT 1;\n-- Expect: row=1", "2:1: 'row=1' is not of the form `rows=1`"),
        ("SELECT 1;\n-- expect columns a, b", "2:1: 'columns a, b' is not of the form `rows=1`"),
        (
            "\\set n 1\nSELECT interval ':n days'",
            "2:18: :n within quotation marks is plain text; write (:n || ' days')::interval instead of interval '",
        ),
        ("\\set n 1\nSELECT E'a\\t:n'", "2:13: :n within quotation marks is plain text; write (E'a\\t' || :n) instead"),
        ("\\set n 1\nDO $$ BEGIN :n; END $$", "2:13: :n within quotation marks is plain text: a variable can replace"),
        ("\\set n 1\nSELECT * FROM t_:n", "2:17: t_:n: a variable cannot be part of an identifier; use"),
        ("\\sleep 10min\nSELECT 1", "1:10: 'min' is not a unit of time; there are us, ms and s"),
    ],
)
def test_each_script_mistake_has_a_specific_message(text: str, problem: str) -> None:
    with pytest.raises(BadInput) as refused:
        parse_script(text, "a.sql")
    assert refused.value.problems[0].startswith(f"a.sql:{problem}")
