"""`labkit.audit` for rows that are written through an HTTP API, on real servers."""

import contextlib
import gzip
import json
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
import pytest

import labkit
from labkit.analysis.notebook_figures import build_figure_records
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.labs.acknowledged_writes import tabulate_successes
from labkit.labs.own_stack import loss_report

pytestmark = pytest.mark.usefixtures("small_clusters")
TABLE = '"App"."user"'
CREATE = f"""
CREATE SCHEMA "App";
CREATE TABLE {TABLE} (id serial PRIMARY KEY, "Uuid" uuid DEFAULT gen_random_uuid(), name varchar(60), city text);
CREATE TABLE "App".posts AS SELECT generate_series(1, 10000) AS id"""
SERIAL = {"table": "App.user", "column": "id"}
BRIEF = {"rate": 60, "duration_s": 0.5, "warmup_s": 0.1}


class Backend(ThreadingHTTPServer):
    """An API that inserts a row for each POST on `node`, and keeps its own record of what it answered."""

    def __init__(self, node):
        super().__init__(("127.0.0.1", 0), Handler)
        self.node, self.lock, self.sessions = node, threading.Lock(), {}
        self.acknowledged, self.failed_after_commit = [], []
        self.respond = lambda row: (200, {"data": {"id": row[0]}, "uuid": str(row[1]).upper()})
        self.error_status, self.errors = 503, []
        self.api = labkit.http(f"http://127.0.0.1:{self.server_port}")

    def register(self, **key):
        return self.api.post("/register", json={"name": "O'Ann-{n}", "password": "hunter2"}, **key)

    def insert(self, name):
        with self.lock:
            node = self.node
            try:
                session = self.sessions[node.name] = self.sessions.get(node.name) or node.connect()
                query = f'INSERT INTO {TABLE} (name) VALUES (%s) RETURNING id, "Uuid", name'
                row = session.execute(query, [name]).fetchone()
            except psycopg.Error as error:
                self.errors.append(error)
                return self.error_status, {}
            status, response = self.respond(row)
            (self.acknowledged if status == 200 else self.failed_after_commit).append(row)
            return status, response

    def wait_for(self, more, rows=None):
        rows = self.acknowledged if rows is None else rows
        wanted = len(rows) + more
        wait_until(lambda: len(rows) >= wanted, 60, "writes")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        status, response = self.server.insert(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["name"])
        body = json.dumps(response).encode()
        self.send_response(status)
        if self.headers["Accept-Encoding"] == "gzip":
            body = gzip.compress(body)
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serve(cluster):
    cluster.primary().sql(CREATE)
    cluster.wait_for_catchup()
    with Backend(cluster.primary()) as backend:
        threading.Thread(target=backend.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield backend
        finally:
            backend.shutdown()
            for session in backend.sessions.values():
                session.close()


@pytest.fixture
def backend(cluster):
    with serve(cluster) as backend:
        yield backend
    cluster.primary().sql('DROP SCHEMA "App" CASCADE')


@pytest.fixture
def pair(make_cluster):
    return make_cluster(replicas=1)


def test_writes_of_two_backends_run_in_rounds_and_are_audited_together(cluster, backend, monkeypatch):
    monkeypatch.setattr("labkit.kit.measuring.interleaved_time_slices._FALLBACK_ROUNDS", 2)
    arms = {"old": backend.register(key="data.id"), "new": backend.register(key="data.id")}
    run = labkit.load_test(cluster, arms, vus=1, duration_s=0.5, warmup_s=0)
    assert "writes" in run.record.interleaved[0].skipped
    audit = labkit.audit(run, on=cluster.primary(), **SERIAL)
    assert (audit.passed, list(audit.acknowledged_keys)) == (True, sorted(row[0] for row in backend.acknowledged))


def disconnect(replicas):
    for replica in replicas:
        replica.configure({"primary_conninfo": ""})
        wait_until(lambda node=replica: node.sql("SELECT pid FROM pg_stat_wal_receiver").empty, 30, "disconnection")


def test_synchronous_replication_loses_no_serial_id_before_or_after_a_failover(own_cluster):
    own_cluster.synchronous("ANY", 1)
    with serve(own_cluster) as backend:
        with labkit.background_load(own_cluster, backend.register(key="data.id"), rate=60) as writes:
            backend.wait_for(40)
            backend.node.kill()
            backend.node = own_cluster.failover()
            backend.wait_for(10)
        own_cluster.wait_for_catchup()
        for node in (backend.node, *own_cluster.replicas()):
            audit = labkit.audit(writes.run, on=node, **SERIAL)
            assert (audit.passed, audit.lost) == (True, 0), audit.reason
            assert list(audit.acknowledged_keys) == sorted(row[0] for row in backend.acknowledged)
        labkit.audit(writes.run, on=backend.node, table=TABLE, column="city")
        assert list(writes.run.audits().valid) == [True, True, False], "a failover does not explain a wrong column"


@pytest.mark.parametrize("has_primary", [False, True])
def test_errors_with_status_200_void_the_audit_only_if_there_was_a_primary(pair, has_primary):
    pair.synchronous("ANY", 1)
    with serve(pair) as backend:
        backend.error_status = 200  # Its session stays broken after the kill.
        with labkit.background_load(pair, backend.register(key="uuid"), rate=60) as writes:
            backend.wait_for(10)
            backend.node.kill()
            backend.wait_for(10, backend.errors)
            if has_primary:
                pair.failover()
                backend.wait_for(10, backend.errors)
        if not has_primary:
            pair.failover()
        audit = labkit.audit(writes.run, on=pair, table=TABLE, column="Uuid")
    (stored,) = writes.run.audits().itertuples()
    assert audit.unknown >= len(backend.errors)
    assert audit.passed == stored.valid == (not has_primary)
    assert audit.passed or "status 500" in stored.text


def test_writes_without_a_primary_are_unknown_and_hide_no_loss(pair):
    with serve(pair) as backend:
        backend.error_status = 200
        with labkit.background_load(pair, backend.register(sent_key="name"), vus=2, think_s=0.02) as writes:
            backend.wait_for(10)
            pair.wait_for_catchup()
            disconnect(pair.replicas())
            backend.wait_for(20)
            backend.node.kill()
            backend.wait_for(10, backend.errors)
        new = pair.replicas()[0]
        new.promote()
        audit = labkit.audit(writes.run, on=new, table=TABLE, column="name")
    missing = {row[2] for row in backend.acknowledged} - set(new.sql(f"SELECT name FROM {TABLE}").name)
    # An error page looks like the response to a commit just before the fault, so both are unknown.
    assert set(audit.lost_keys) <= missing <= {*audit.lost_keys, *audit.unknown_keys}
    assert audit.lost >= 15
    assert audit.acknowledged + audit.unknown == len(backend.acknowledged) + len(backend.errors)
    assert tabulate_successes(writes.run).is_acknowledged.sum() <= len(backend.acknowledged)
    assert (audit.warnings, audit.cause, labkit.frames.validity(writes.run)) == ((), "", [])


def test_error_pages_after_a_failover_count_as_lost_with_a_warning(pair):
    pair.synchronous("ANY", 1)
    with serve(pair) as backend:
        backend.error_status = 200
        with labkit.background_load(pair, backend.register(sent_key="name"), vus=2, think_s=0.02) as writes:
            backend.wait_for(10)
            backend.node.kill()
            new = pair.failover()
            backend.wait_for(10, backend.errors)
        audit = labkit.audit(writes.run, on=new, table=TABLE, column="name")
    assert audit.unknown >= 1
    assert audit.lost > 0
    assert "status 500" in audit.warnings[0]
    assert not audit.cause


@pytest.mark.parametrize("is_freshest", [True, False])
def test_a_loss_under_a_quorum_is_blamed_on_the_backend_only_if_nothing_else_explains_it(own_cluster, is_freshest):
    own_cluster.synchronous("ANY", 1)
    stale, freshest = own_cluster.replicas()
    with serve(own_cluster) as backend:
        session = backend.sessions[backend.node.name] = backend.node.connect()
        with labkit.background_load(own_cluster, backend.register(key="uuid"), vus=2, think_s=0.02) as writes:
            backend.wait_for(5)
            stale.disconnect()
            backend.wait_for(5)
            with backend.lock:
                session.execute("SET synchronous_commit = local")
            freshest.disconnect()
            backend.wait_for(10)
            backend.node.kill()
    node = freshest if is_freshest else stale
    audit = partial(labkit.audit, writes.run, on=node, table=TABLE, column="Uuid")
    as_replica = audit()
    node.promote()
    promoted = audit()
    assert promoted.lost == len(backend.acknowledged) - len(node.sql(f"SELECT id FROM {TABLE}")) > 0
    in_finding = loss_report.explain_losses({"ANY 1": writes.run}, [])["Lost rows"]
    texts = [str(as_replica), str(promoted), writes.run.answer.says, in_finding]
    assert {"before COMMIT" in text for text in texts} == {is_freshest}

    # An unlogged table explains the loss too, and so may a fresher replica that is down.
    if is_freshest:
        node.sql(f"SET synchronous_commit = local; ALTER TABLE {TABLE} SET UNLOGGED")
    else:
        freshest.kill()
    explained = audit()
    assert (explained.lost, explained.cause) == (promoted.lost, "")


@pytest.mark.quick
def test_asynchronous_replication_loses_exactly_the_rows_that_the_table_lacks(pair):
    with serve(pair) as backend:
        keys = {"serial": {"key": "data.id"}, "uuid": {"key": "uuid"}, "sent": {"sent_key": "name"}}
        requests = [backend.register(name=name, **key) for name, key in keys.items()]
        with labkit.background_load(pair, requests, rate=100) as writes:
            backend.wait_for(50)
            pair.wait_for_catchup()  # the audit warns if a request has no surviving row
            disconnect(pair.replicas())
            backend.wait_for(80)
            backend.node.kill()
        new = pair.node("pg2")
        new.promote()
        present = set(new.sql(f"SELECT id FROM {TABLE}").id)
        lost = [row for row in backend.acknowledged if row[0] not in present]
        assert len(lost) >= 80
        found = []
        for request, column, index in (("serial", "id", 0), ("uuid", "Uuid", 1), ("sent", "name", 2)):
            audit = labkit.audit(writes.run, on=new, table=TABLE, column=column, request=request)
            assert not audit.passed
            assert not audit.warnings
            ids = {str(row[index]).upper(): row[0] for row in lost}
            found += [ids[str(key).upper()] for key in audit.lost_keys]
        assert sorted(found) == [row[0] for row in lost]
        assert writes.run.answer.short.startswith(f"{len(lost):,} rows lost")
        with pytest.raises(BadInput, match="'serial', 'uuid', 'sent'"):
            labkit.audit(writes.run, on=new, **SERIAL)


@pytest.mark.parametrize("reissued_to", ["acknowledged writes", "unknown writes", "another client"])
def test_reissued_serial_ids_do_not_hide_a_loss(make_cluster, reissued_to):
    cluster = make_cluster(replicas=1)
    cluster.primary().configure({"synchronous_commit": "on"})
    with serve(cluster) as backend:
        old, new = cluster.nodes
        disconnect([new])  # The sequence is unused, so the new primary starts at 1 again and leaves no gap.
        with labkit.background_load(cluster, backend.register(key="data.id"), rate=100) as writes:
            backend.wait_for(10)
            old.kill()
            with backend.lock:
                lost = len(backend.acknowledged)
            if reissued_to != "another client":
                new.promote()
                if reissued_to == "unknown writes":
                    backend.respond = lambda _: (500, {})
                backend.node = new
                backend.wait_for(lost + 1, backend.failed_after_commit if reissued_to == "unknown writes" else None)
        if reissued_to == "another client":
            new.promote()
            new.sql(f"INSERT INTO {TABLE} (name) SELECT 'other' FROM generate_series(1, %s)", [lost])
        audit = labkit.audit(writes.run, on=new, **SERIAL)
        assert set(audit.acknowledged_keys) <= set(new.sql(f"SELECT id FROM {TABLE}").id)
        assert not audit.passed
        assert list(writes.run.audits().leading) == [audit.lost > 0]
        if reissued_to == "acknowledged writes":
            assert list(audit.lost_keys) == list(range(1, lost + 1))
        else:
            assert "after the promotion" in str(audit)


@pytest.mark.parametrize("cause", ["disconnected", "unlogged"])
def test_a_total_loss_is_a_loss_and_reissued_ids_do_not_correct_it(make_cluster, cause):
    cluster = make_cluster(replicas=1)
    old, new = cluster.nodes
    with serve(cluster) as backend:
        if cause == "unlogged":
            old.sql(f"ALTER TABLE {TABLE} SET UNLOGGED")
        else:
            disconnect([new])
        run = labkit.load_test(cluster, backend.register(key="data.id"), **BRIEF)
    old.kill()
    if cause == "disconnected":
        labkit.audit(run, on=new, **SERIAL)
    new.promote()
    lost = labkit.audit(run, on=new, **SERIAL).lost
    assert lost == len(backend.acknowledged)
    new.sql(f"INSERT INTO {TABLE} (id) VALUES (1)")
    assert labkit.audit(run, on=new, **SERIAL).lost == lost - 1
    assert run.audits().valid.all()
    assert run.answer.short.startswith(f"{lost} rows lost")


@pytest.mark.parametrize("cause", ["UNLOGGED", "without a promotion"])
def test_ids_reissued_on_the_same_timeline_do_not_correct_a_loss(make_cluster, cause):
    cluster = make_cluster(replicas=0 if cause == "UNLOGGED" else 1)
    old, node = cluster.nodes[0], cluster.nodes[-1]
    old.configure({"synchronous_commit": "on"})
    with serve(cluster) as backend:
        if node is old:
            old.sql(f"ALTER TABLE {TABLE} SET UNLOGGED")
        else:
            disconnect([node])
        run = labkit.load_test(cluster, backend.register(key="data.id"), **BRIEF)
    assert labkit.audit(run, on=old, **SERIAL).passed
    old.kill()
    if node is not old:
        node.stop()
        node.control.remove_file("standby.signal")
    node.start()
    lost = labkit.audit(run, on=node, **SERIAL).lost
    node.sql(f"INSERT INTO {TABLE} (id) SELECT generate_series(1, {lost})")
    audit = labkit.audit(run, on=node, **SERIAL)
    assert run.answer.short.startswith(f"{len(backend.acknowledged)} rows lost")
    assert not audit.passed
    assert cause in audit.reason


def test_rows_that_arrive_late_correct_the_summary(cluster, backend):
    run = labkit.load_test(cluster, backend.register(sent_key="name"), **BRIEF)

    def audit_after(statement, table=TABLE):
        backend.node.sql(statement)
        labkit.audit(run, on=cluster, table=table, column="name")
        return int(run.answer.short.split()[0])

    backend.node.sql(f'CREATE TABLE "App".queue AS TABLE {TABLE}')
    assert audit_after(f"DELETE FROM {TABLE} WHERE id <= 3") == 3
    assert audit_after(f'INSERT INTO {TABLE} SELECT * FROM "App".queue WHERE id = 3') == 2
    assert audit_after("SELECT 1", table="App.queue") == 2
    assert audit_after(f'INSERT INTO {TABLE} SELECT * FROM "App".queue WHERE id < 3') == 0
    assert list(run.audits().valid) == [False, False, True, True]
    assert {row["value"] for row in build_figure_records(run, run.answer) if row["measure"] == "lost rows"} == {0}
    assert audit_after(f"TRUNCATE {TABLE}") == len(backend.acknowledged)


def test_a_crash_without_synchronous_commit_makes_serial_ids_untrusted(make_cluster):
    cluster = make_cluster(replicas=0)
    cluster.primary().configure({"synchronous_commit": "off"})
    with serve(cluster) as backend:
        run = labkit.load_test(cluster, backend.register(key="data.id"), **BRIEF)
        backend.node.sql("CHECKPOINT")
        backend.node.kill()
        backend.node.start()
        audit = labkit.audit(run, on=cluster, **SERIAL)
    assert (audit.passed, audit.lost) == (False, 0)
    assert "sent_key" in str(audit)


def test_writes_that_got_500_but_committed_are_recovered(cluster, backend):
    backend.respond = lambda row: (500 if row[0] % 3 == 0 else 200, "done")
    run = labkit.load_test(cluster, backend.register(sent_key="name"), processes=2, **BRIEF)
    cluster.wait_for_catchup()
    audit = labkit.audit(run, on=cluster.replicas()[0], table="app.USER", column="name")
    assert audit.passed, audit.reason
    assert list(audit.acknowledged_keys) == sorted(row[2] for row in backend.acknowledged)
    assert list(audit.recovered_keys) == sorted(row[2] for row in backend.failed_after_commit) != []
    assert not [file for file in run.path.rglob("*") if file.is_file() and b"hunter2" in file.read_bytes()]


def test_wrong_tables_columns_and_responses_never_pass(cluster, backend):
    run = labkit.load_test(cluster, backend.register(key="data.id"), **BRIEF)
    cluster.wait_for_catchup()
    for node in cluster.nodes:
        audit = labkit.audit(run, on=node, **SERIAL)
        assert (audit.passed, audit.acknowledged) == (True, len(backend.acknowledged)), audit.reason
    for table, column in (("App.posts", "id"), ("App.user", "city")):
        audit = labkit.audit(run, on=cluster, table=table, column=column)
        assert not audit.passed
        assert "check the table and the column" in str(audit)
    assert list(run.audits().valid) == [*(True for _ in cluster.nodes), False, False]
    assert run.answer.short.startswith("0 rows lost")
    for table, column in (("user; SELECT 1", "id"), ("App.user", "%s"), ("App.user", "Uuid"), (None, None)):
        with pytest.raises(BadInput):
            labkit.audit(run, on=cluster, table=table, column=column)

    before = len(backend.acknowledged)
    backend.respond = lambda row: (200, {"id": row[0]} if row[0] % 2 or row[0] == before + 1 else {})
    audit = labkit.audit(labkit.load_test(cluster, backend.register(key="id"), **BRIEF), on=cluster, **SERIAL)
    assert (audit.passed, audit.lost) == (False, 0)
    assert 0 < audit.unknown == len(backend.acknowledged) - before - audit.acknowledged


def test_unusable_keys_are_refused_before_the_load(cluster, backend):
    with pytest.raises(BadInput, match=r"data\.id"):
        labkit.load_test(cluster, backend.register(key="user_id"), **BRIEF)
    assert len(backend.acknowledged) == 1
    for key in ({"sent_key": "name"}, {"sent_key": "age"}, {"key": "token"}, {"key": "id", "sent_key": "name"}):
        with pytest.raises(BadInput):
            labkit.load_test(cluster, backend.api.post("/register", json={"name": "Ann"}, **key), **BRIEF)
    assert len(backend.acknowledged) == 1


def test_a_compressed_body_is_the_key_unless_it_lacks_the_expected_text(cluster, backend):
    backend.respond = lambda row: (200, str(row[1])) if row[0] % 3 else (202, "error")
    register = backend.register(key=".", expect_body="-", headers={"Accept-Encoding": "gzip"})
    audit = labkit.audit(labkit.load_test(cluster, register, **BRIEF), on=cluster, table=TABLE, column="Uuid")
    assert audit.passed, audit.reason
    assert set(map(str, audit.acknowledged_keys)) == {str(row[1]) for row in backend.acknowledged}
    assert audit.unknown == len(backend.failed_after_commit) > 0
