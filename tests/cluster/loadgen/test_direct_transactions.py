"""Scripts and inserts bypass libpq. The server gets the same values, and the requests have the same outcomes."""

import itertools
from dataclasses import replace
from random import Random

import pytest
from fixtures.counted_loads import running_load
from fixtures.direct_path import by_libpq, endings, first_requests, response_relay, splitting_relay
from fixtures.loads import a_spec, targets

from labkit.clusters.waiting import wait_until
from labkit.loadgen.generator import postgres, presampled_scripts, records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.spec import Target
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.loadgen.workloads.script.parameter_types import INT4, INT8, NUMERIC, UNTYPED
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.steps import Statement
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results import client_write_log

REQUESTS = 150
CONSTANTS = {"town": "Riga %b", "long_text": "x" * 2000, "zero_byte": "a\0b"}
VALUES = (
    "random(-5, 5)",
    "random(0, 100000)",
    "random(2147483000, 2147484000)",  # on both sides of the limit of integer
    "random(1, 3) * 0.5",
    "random_zipfian(1, 99, 1.5) + :n",
    "100 / random(0, 9)",
    "random(0, 1) = 1",
    "CASE WHEN random(0, 3) = 0 THEN NULL ELSE 7 END",
)
NOTE = "INSERT INTO seen (value) VALUES (concat({0}::text, ' ', pg_typeof({0})));"
STATEMENTS = (
    NOTE.format(":a"),
    NOTE.format(":b"),
    "SELECT odd(:n);\n-- expect rows>0",
    "SELECT odd(:n);",
    "SELECT :a AS a;\n-- expect column a is not null",
    "SELECT repeat('x', 200 * :n) WHERE :n % 3 <> 0;",
    "UPDATE seen SET value = value WHERE id = :n AND false;\n-- expect rows=0",
    "UPDATE single SET n = :n WHERE :n <> 0;\n-- expect rows=1",
    "INSERT INTO seen (value) VALUES (concat(:town::text, length(:long_text::text), :zero_byte::text)) RETURNING 1;",
    "SAVEPOINT s;\nROLLBACK TO s;",  # fails outside a transaction
)
DEPENDENT_STATEMENTS = (
    "SELECT :n * 2 AS twice, NULL AS nothing WHERE :n <> -1 \\gset\n" + NOTE.format(":twice"),
    "\\if :n > 0\n" + NOTE.format(":n") + "\n\\else\n\\sleep 10 us\n\\endif",
    "\\startpipeline\nSELECT odd(:n);\n" + NOTE.format(":a") + "\n\\endpipeline",
    "\\set b 100 / :n",
)

pytestmark = pytest.mark.usefixtures("fallbacks")


@pytest.fixture(scope="module")
def node(odd):
    odd.sql("CREATE TABLE seen (id serial, value text); CREATE TABLE single AS SELECT 0 AS n")
    odd.sql("; ".join(AppendRowsWorkload().create_table_statements))
    yield odd
    odd.sql("DROP TABLE seen, single, appended")


def build_workload(texts, rng=None):
    """Parse scripts. As validation would, give the parameters types, which not all of their values have."""

    def add_types(step):
        if not isinstance(step, Statement):
            return step
        fixed = dict.fromkeys(CONSTANTS, UNTYPED) | {"n": INT4, "key": INT4}
        types = [fixed[name] if name in fixed else rng.choice([INT4, INT4, INT8, NUMERIC]) for name in step.variables]
        return replace(step, types=tuple(types))

    scripts = [parse_script(text, f"{number}.sql", CONSTANTS) for number, text in enumerate(texts)]
    scripts = tuple(replace(script, steps=tuple(map(add_types, script.steps))) for script in scripts)
    weights, writes = (1,) * len(scripts), (True,) * len(scripts)
    return ScriptWorkload(
        "random", scripts, weights, tuple(CONSTANTS.items()), writes, session_statements=("LISTEN news",)
    )


def generate_script(rng, statements):
    body = rng.choices(statements, k=rng.randint(2, 4))
    if rng.random() < 0.7:
        body = ["BEGIN;", *body, rng.choice(["END;", "END;", "END;", "COMMIT;", "ROLLBACK;", ""])]
    variables = ["\\set n random(-12, 7)", f"\\set a {rng.choice(VALUES)}", f"\\set b {rng.choice(VALUES)}"]
    return "\n".join([*variables, *body, ""])


def take_seen_values(node):
    values = node.sql("SELECT value FROM seen ORDER BY id")["value"].tolist()
    node.sql("TRUNCATE seen")
    return values


@pytest.mark.parametrize("seed", [1, 2, 3, 6, 7, 9])  # Together they use every statement and value above.
def test_random_scripts_write_the_same_values_and_end_alike_with_and_without_libpq(node, tmp_path, seed):
    rng, is_presampled = Random(seed), seed % 3 > 0
    statements = STATEMENTS if is_presampled else STATEMENTS + DEPENDENT_STATEMENTS * 2
    texts = [generate_script(rng, statements) for _ in range(rng.randint(2, 4))]
    workload = build_workload([*texts, "\\set a random(1, 9999)\nBEGIN;\n" + NOTE.format(":a") + "\nEND;"], rng)
    assert presampled_scripts.can_presample(workload) == is_presampled
    arrivals = ClosedLoop(2, think_s=0.0005 if seed % 4 == 3 else 0)
    spec = a_spec(workload, targets([node], 1), arrivals, tmp_path / "direct" / "run", seed=seed, timeout_s=60)

    take_seen_values(node)
    with pytest.MonkeyPatch.context() as patch:  # the reference evaluates each step when it is due
        patch.setattr(presampled_scripts, "can_presample", lambda _: False)
        reference, expected = by_libpq(spec, REQUESTS)
    expected_values = take_seen_values(node)
    assert expected_values

    def check(result, ops):
        assert endings(ops) == endings(expected), texts
        assert all(result.problems[state] == reference.problems[state] for state in set(ops["sqlstate"]) - {""})
        values = take_seen_values(node)  # Each load ran on for a few requests.
        shared = min(len(values), len(expected_values))
        assert values[:shared] == expected_values[:shared], texts
        assert shared >= 10

    check(*first_requests(spec, REQUESTS))
    if seed % 2:
        check(*by_libpq(replace(spec, part=tmp_path / "again" / "run" / "ops" / "part.parquet"), REQUESTS))
    else:
        with splitting_relay(node) as conninfo:
            part = tmp_path / "split" / "ops" / "part.parquet"
            check(*first_requests(replace(spec, targets=(Target("pg1", conninfo, 1),), part=part), REQUESTS))


INSERT = "INSERT INTO appended VALUES (:key, '')"
WRITERS = {
    "insert": AppendRowsWorkload(),
    "presampled": build_workload([f"\\set key random(1, 999)\nBEGIN;\n{INSERT};\nEND;"]),
    "stepwise": build_workload([f"BEGIN;\n\\set key random(1, 999)\n{INSERT};\nEND;"]),
}


def writer_spec(name, to, folder):
    write_log = folder / "writes.log" if name == "insert" else None
    return a_spec(WRITERS[name], to, ClosedLoop(to[0].connections), folder / "run", write_log=write_log, timeout_s=60)


def count_logged_outcomes(spec):
    kinds = [entry.kind for entry in client_write_log.WriteLogTail(spec.write_log).read_new()]
    return tuple(map(kinds.count, (client_write_log.INTENT, client_write_log.OK, client_write_log.UNKNOWN)))


@pytest.mark.parametrize("name", WRITERS)
def test_writes_bypass_libpq_and_each_acknowledged_one_is_a_row(node, tmp_path, fallbacks, name):
    node.sql("TRUNCATE appended")
    sent, try_send = [], postgres.DirectSocket.try_send
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            postgres.DirectSocket, "try_send", lambda *arguments: sent.append(try_send(*arguments)) or sent[-1]
        )
        result, _ = first_requests(spec := writer_spec(name, targets([node], 4), tmp_path), 500)
    assert (result.sqlstates, fallbacks, set(sent)) == ({}, [], {True})
    assert node.sql("SELECT count(*) FROM appended").iloc[0, 0] == result.requests
    assert name != "insert" or count_logged_outcomes(spec) == (result.requests, result.requests, 0)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.quick if name == "insert" else ()) for name in WRITERS]
)
def test_commit_whose_response_is_cut_off_at_any_byte_is_unknown(node, tmp_path, name):
    """Every third commit loses the end of its response, each time one byte later. The two others precede it."""
    tag = b"INSERT 0 1\0" if name == "insert" else b"COMMIT\0"
    size, commits = len(tag) + 21, itertools.count()

    def forward(client, data):
        if tag not in data or (number := next(commits)) % 3 < 2:
            client.sendall(data)
            return True
        assert len(data) == size
        client.sendall(data[: number // 3 % size])
        return False

    with response_relay(node, forward) as conninfo:
        _, ops = first_requests(writer_spec(name, [Target("pg1", conninfo, 1)], tmp_path), 3 * size)
    assert endings(ops) == [("ok", "", 0), ("ok", "", 0), ("unknown", records.CONNECTION_LOST, 0)] * size


@pytest.mark.parametrize("bypasses_libpq", [True, False])
def test_commits_in_flight_when_the_server_is_killed_are_unknown(make_cluster, tmp_path, monkeypatch, bypasses_libpq):
    primary = make_cluster(replicas=0, settings={"synchronous_commit": "on"}).primary()
    primary.sql("; ".join(AppendRowsWorkload().create_table_statements))
    if not bypasses_libpq:
        monkeypatch.setattr(postgres, "is_unencrypted", lambda _: False)
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    for name in WRITERS:
        primary.sql("TRUNCATE appended")
        with running_load(writer_spec(name, targets([primary], 3), tmp_path / name)) as load:
            load.wait_for(30)
            primary.configure({"synchronous_standby_names": "absent"})
            wait_until(lambda: primary.sql(waiting).iloc[0, 0] == 3, 30, "all commits to wait")
            primary.kill()
            load.wait_for_errors(3, records.CANNOT_CONNECT)
        primary.start(settings={"synchronous_standby_names": ""})
        outcomes = load.ops["outcome"].value_counts()
        assert outcomes["unknown"] == 3
        assert primary.sql("SELECT count(*) FROM appended").iloc[0, 0] == outcomes["ok"] + 3  # flushed before the wait
        assert name != "insert" or count_logged_outcomes(load.spec) == (outcomes["ok"] + 3, outcomes["ok"], 3)
