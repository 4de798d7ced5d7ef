"""`Node.log`, `Run.log` and the log lines that errors quote."""

import contextlib
import re

import pytest
from fixtures.clusters import MakeCluster

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.metrics import log_recorder


def test_node_log_joins_fields_and_hides_passwords_and_replication_commands(make_each: MakeCluster) -> None:
    cluster = make_each(replicas=1)
    node = cluster.primary()
    statements = [
        "ALTER ROLE nobody\nPASSWORD\n'hunter2'",
        "ALTER ROLE nobody PASSWORD $x$hunter2$x$",
        r"ALTER ROLE nobody PASSWORD E'a\'hunter2'",
        "ALTER SUBSCRIPTION nobody CONNECTION 'password=''a hunter2'' host=x'",
        "ALTER SUBSCRIPTION nobody CONNECTION 'postgresql://me:hunter2@x/db'",
    ]
    with labkit.record(cluster) as recording:
        for statement in statements:
            with contextlib.suppress(ClusterError):
                node.sql(statement)
        wait_until(lambda: len(node.log("STATEMENT: +ALTER .* nobody")) == len(statements), 20, "the errors")
    during = recording.run.log()
    for log in (node.log("nobody"), during[during["message"].str.contains("nobody")]):
        assert list(zip(log["node"], log["level"], strict=True)) == [(node.name, "ERROR")] * len(statements)
        assert "ALTER ROLE nobody\nPASSWORD\n" in log["message"].iloc[0]
        assert "hunter2" not in "".join(log["message"])
    raw = node.control.log_tail(10_000)
    for text in ("\n".join(node.log()["message"]), str(ClusterError("failed", log_tail=raw))):
        assert [word for word in ("IDENTIFY_SYSTEM", "hunter2") if word in raw and word not in text] == [
            "IDENTIFY_SYSTEM",
            "hunter2",
        ]
    assert node.log("no such text").empty
    with pytest.raises(BadInput):
        node.log("(")


def test_run_log_is_on_the_run_time_axis_under_any_prefix_and_zone(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=0)
    node = cluster.primary()
    node.configure({"log_timezone": "Asia/Kathmandu"})
    node.sql("DO $$BEGIN RAISE LOG 'mark: before'; END$$")
    spans_ns = []
    with labkit.record(cluster) as recording:
        for prefix in ("%m [%p] ", "%n ", "[%p] "):
            node.configure({"log_line_prefix": prefix})
            from_ns = recording.run.now_ns()
            node.sql("DO $$BEGIN RAISE LOG 'mark: during'; END$$")
            spans_ns.append((from_ns, recording.run.now_ns()))
            node.kill()
            node.start()
        node.sql("ALTER SYSTEM SET primary_conninfo = 'password=hunter2'")
        node.reload()
        wait_until(lambda: len(node.log("primary_conninfo")), 20, "the reload")
        node.kill()
    run = labkit.open_run(recording.run.path)
    log = run.log()
    assert list(log) == ["second", "node", "level", "message"]
    marks = log.loc[log["message"].str.contains("at RAISE"), "second"] * 1e9 + run.blocks[0].from_ns
    assert len(marks) == 3
    for mark_ns, (from_ns, to_ns) in zip(marks[:2], spans_ns, strict=False):
        assert from_ns - 5e7 <= mark_ns <= to_ns + 5e7
    assert log["message"].str.contains("ready to accept connections").sum() == 3
    assert not [file for file in run.path.rglob("*") if file.is_file() and b"hunter2" in file.read_bytes()]


def test_run_stores_no_rows_keys_parameters_or_literals_but_node_log_has_them(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=0)
    node = cluster.primary()
    node.sql("""
        CREATE TABLE accounts (id int PRIMARY KEY, email text UNIQUE, logins int CHECK (logins < 5));
        INSERT INTO accounts VALUES (1, E'private@a (b)\\nprivate''s', 0);
        GRANT ALL ON accounts TO labkit_app""")
    scripts = ["UPDATE accounts SET logins = logins + 5;", "UPDATE accounts SET logins = email::int;"]
    runs = [labkit.load_test(cluster, script, rate=20, duration_s=0.5, warmup_s=0) for script in scripts]
    node.configure({"log_statement": "all", "log_parameter_max_length_on_error": -1})
    statements = [
        ("INSERT INTO accounts SELECT 2, email, 0 FROM accounts", None),
        ("INSERT INTO accounts VALUES (987654321, %s, 9)", ["private"]),
        ("DO $$BEGIN INSERT INTO accounts VALUES (987654321, 'private', 9); END$$", None),
        ("""SELECT '{"name": private}'::json""", None),
        ("SELECT 'private", None),
    ]
    with contextlib.suppress(ClusterError), labkit.record(cluster) as recording:
        for statement in statements:
            with pytest.raises(ClusterError):
                node.sql(*statement)
        node.sql(*statements[1])
    for run in (runs[0], recording.run):
        run.report()
    for run in (*runs, recording.run):
        files = [file for file in run.path.rglob("*") if file.suffix in (".json", ".jsonl", ".log", ".csv", ".html")]
        assert [file.name for file in files if re.search(r"private[@'\"},]|987654321", file.read_text())] == []
    stored = "\n".join(recording.run.log()["message"])
    assert "private" not in stored
    assert 'unique constraint "accounts_email_key"\nDETAIL:  Key (email)=(…) already exists.' in stored
    assert "INSERT INTO accounts VALUES (…, $1, …)" in stored
    assert len(node.log(r"Failing row contains \(987654321, private, 9\)")) == 3


def test_large_log_keeps_its_beginning_and_end_and_warns(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_recorder, "MAX_BYTES_PER_NODE", 20_000)
    lines = "RAISE LOG '%', repeat(E'private\\n', 100);\n" * 2000  # The cut is inside such a message.
    create = f"CREATE FUNCTION pg_temp.log_lines() RETURNS void LANGUAGE plpgsql AS $$BEGIN {lines}END$$"
    with labkit.record(cluster) as recording, cluster.primary().connect() as connection:
        connection.execute(create)
        connection.execute("SELECT pg_temp.log_lines()")
    with pytest.warns(UserWarning, match="truncated"):
        messages = recording.run.log()["message"]
    assert not messages.str.contains("private").any()
    numbers = messages.str.extract(r"line (\d+) at RAISE")[0].dropna().astype(int)
    assert (numbers.iloc[0], numbers.iloc[-1]) == (1, 2000)
    assert len(numbers) < 200


def test_run_of_an_earlier_release_has_an_empty_log() -> None:
    with pytest.warns(UserWarning, match="no server log"):
        assert labkit.open_run("777bd0").log().empty
