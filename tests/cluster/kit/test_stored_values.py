"""No file of a run holds the text of RAISE or a backend's response. The load prints them instead."""

import contextlib
import html
import json
from collections.abc import Iterator
from urllib.parse import quote

import pandas as pd
import psycopg
import pytest
from fixtures.api_server import ApiServer, serve_api
from fixtures.clusters import MakeCluster

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.results import layout
from labkit.results.store import Run

pytestmark = pytest.mark.usefixtures("small_clusters")
MARK = "zebulon"  # No encoding changes these letters, and they come first, so a truncated value keeps them.
ADDRESS = f"{MARK}.o'née@example.org"
SHORT = {"rate": 40, "connections": 2, "duration_s": 0.5, "warmup_s": 0}
SCHEMA = rf"""
CREATE TABLE people AS SELECT E'a\r' || $${ADDRESS}$$ || E'\n{MARK}' AS email;
CREATE TABLE invitations (email text);
CREATE FUNCTION refuse(email text, code text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
    RAISE LOG 'inviting %', email;
    RAISE NOTICE 'inviting %', email;
    RAISE WARNING 'inviting %', email USING DETAIL = email, HINT = email;
    ASSERT code <> 'P0004', 'already invited: ' || email;
    RAISE 'already invited: %', email USING ERRCODE = code, DETAIL = email, HINT = email;
END $$;
GRANT ALL ON people, invitations TO PUBLIC"""
REFUSED = "SELECT refuse(email, '23505') FROM people"
AFTER_TRIAL = "WHERE current_setting('transaction_read_only') = 'off'"  # A script that fails its trial gets no run.


def list_files_with_mark(run: Run) -> list[str]:
    files = [file for file in run.path.rglob("*") if file.is_file()]
    contents = {
        file.name: pd.read_parquet(file).to_csv().encode() if file.suffix == ".parquet" else file.read_bytes()
        for file in files
    }
    return [name for name, content in contents.items() if MARK.encode() in content]


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with serve_api() as running:
        yield running


@pytest.fixture
def own_cluster(make_cluster: MakeCluster) -> Cluster:
    cluster = make_cluster(replicas=0)
    cluster.primary().sql(SCHEMA)
    cluster.primary().configure({"log_min_messages": "notice"})
    return cluster


@pytest.mark.parametrize(
    ("script", "sqlstate", "verbosity"),
    [
        (f"{REFUSED} {AFTER_TRIAL};", "23505", "default"),
        (f"-- values email from TABLE people\nSELECT refuse(:email, '22012') {AFTER_TRIAL};", "22012", "default"),
        ("INSERT INTO invitations SELECT refuse(email, 'P0001') FROM people;", "P0001", "verbose"),
        (f"BEGIN;\nSELECT refuse(email, 'P0004') FROM people {AFTER_TRIAL};\nEND;", "P0004", "terse"),
        ("SELECT email FROM people \\gset\n\\set next :email + 1\nSELECT :next;", "LK008", "default"),
    ],
)
def test_load_prints_the_failure_once_and_stores_its_code(own_cluster, capsys, script, sqlstate, verbosity) -> None:
    own_cluster.primary().configure({"log_error_verbosity": verbosity})
    run = labkit.load_test(own_cluster, script, processes=2, **SHORT)
    assert capsys.readouterr().err.count(ADDRESS) == 1
    errors = labkit.frames.errors(run)
    assert dict(zip(errors["sqlstate"], errors["requests"], strict=True)) == {sqlstate: run.table()["requests"].sum()}
    assert sqlstate == "LK008" or "refuse(text,text)" in errors["message"].item()
    assert sqlstate == "LK008" or {"ERROR", "WARNING", "NOTICE", "LOG"} <= set(run.log()["level"])
    if verbosity == "verbose":  # A report takes a second to render, so only the most talkative case has one.
        run.report()
    assert list_files_with_mark(run) == []


def test_sampled_query_stores_the_code_of_raise(own_cluster: Cluster) -> None:
    sample = {"refused": "SELECT refuse(email, '23505') FROM invitations"}
    with labkit.background_load(own_cluster, "SELECT 1;", rate=5, connections=1, sample=sample) as load:
        own_cluster.primary().sql("INSERT INTO invitations TABLE people")
        samples = load.run.path / layout.QUERY_SAMPLES
        wait_until(lambda: "SQLSTATE 23505" in samples.read_text(encoding="utf-8"), 60, "a failed sample")
    assert list_files_with_mark(load.run) == []


def test_inserts_store_no_warning_of_a_trigger(own_cluster: Cluster) -> None:
    labkit.load_test(own_cluster, "insert", **SHORT)
    node = own_cluster.primary()
    (table,) = set(node.sql("SELECT relname FROM pg_stat_user_tables")["relname"]) - {"people", "invitations"}
    node.sql(f"""
        CREATE FUNCTION complain() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN RAISE WARNING 'like %', (SELECT email FROM public.people); RETURN NEW; END $$;
        CREATE TRIGGER complain BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION complain()""")
    run = labkit.load_test(own_cluster, "insert", **SHORT)
    assert "WARNING" in set(run.log()["level"])
    assert list_files_with_mark(run) == []


def _query_with_psycopg(node: Node) -> None:
    with node.connect() as connection:
        connection.execute(REFUSED)


def _raise(error: Exception) -> None:
    raise error


def test_failed_run_stores_the_type_of_the_callers_error(own_cluster: Cluster) -> None:
    node = own_cluster.primary()
    failures = {
        "ClusterError: SQLSTATE 23505": lambda: node.sql(REFUSED),
        "UniqueViolation": lambda: _query_with_psycopg(node),
        "BadInput": lambda: _raise(BadInput(f"login: status 401: no user {ADDRESS}")),
        "OSError": lambda: _raise(OSError(f"404 for /users/{ADDRESS}")),
    }
    for stored, fail in failures.items():
        with (
            contextlib.suppress(ClusterError, psycopg.Error, BadInput, OSError),
            labkit.record(own_cluster) as recording,
        ):
            fail()
        assert recording.run.problem.startswith(stored)
        assert list_files_with_mark(recording.run) == []


def test_responses_are_printed_and_their_statuses_stored(
    cluster: Cluster, server: ApiServer, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    monkeypatch.setattr("labkit.kit.measuring.interleaved_time_slices._FALLBACK_ROUNDS", 2)
    server.responses = {
        "/json": (409, json.dumps({"input": ADDRESS}).encode(), []),
        "/html": (500, html.escape(ADDRESS).encode(), []),
        "/long": (422, f"{'x ' * 95}{ADDRESS}".encode(), []),
        "/moved": (302, b"", [f"Location: /users/{quote(ADDRESS)}"]),
        "/other": (200, ADDRESS.encode(), []),
    }
    api, people = labkit.http(server.url), pd.DataFrame({"email": [ADDRESS]})
    requests = [api.post(path, people, json={"email": "{email}"}) for path in ("/json", "/html", "/long")]
    requests += [api.get("/moved"), api.get("/other", expect_body="ok"), api.get("/status/404?of={email}", people)]
    run = labkit.load_test(cluster, {"old": requests, "new": requests}, rate=100, duration_s=0.5, warmup_s=0)
    printed = [line for line in capsys.readouterr().err.splitlines() if MARK in line]
    statuses = (200, 302, 404, 409, 422, 500)
    assert [sum(f"status {status}" in line for line in printed) for status in statuses] == [2] * len(statuses)
    assert set(labkit.frames.errors(run)["sqlstate"]) == {f"LK{status}" for status in statuses}
    run.report()
    assert list_files_with_mark(run) == []
