"""The preparation of a load: the workloads' data, the keys of its logins, and the order of clean-up."""

import contextlib
import re
import signal

import psutil
import psycopg
import pytest
from psycopg.conninfo import make_conninfo

import labkit
from labkit._internal import interrupts
from labkit.clusters import operation_events
from labkit.kit import load_tests
from labkit.kit.measuring import prepared_load, user_scripts
from labkit.kit.measuring.scram_keys import add_scram_keys
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.generator import generator_pool
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.workloads import create_workload


@pytest.mark.skipif(psycopg.pq.version() < 180000, reason="libpq accepts SCRAM keys from version 18")
def test_scram_keys_alone_log_in_on_every_node(cluster):
    for node in cluster.nodes:
        with psycopg.connect(add_scram_keys(node._own_conninfo("app"), node), password="unused") as connection:
            assert connection.execute("SELECT current_user").fetchone() == ("labkit_app",)


@pytest.mark.parametrize("change", [{"password": "wrong"}, {"user": "nobody"}, {"user": "pg_monitor"}])
def test_no_scram_keys_are_added_for_a_login_that_would_fail(cluster, change):
    node = cluster.primary()
    conninfo = make_conninfo(node._own_conninfo("app"), **change)
    assert add_scram_keys(conninfo, node) == conninfo


def test_closing_the_generators_abandons_their_preloading():
    with GeneratorPool(wait=False) as generators:
        generators.preload([create_workload("get-user", DatasetSpec(users=100_000_000))])
    (preloading,) = generators._preloading
    assert preloading.cancelled() or preloading.exception() is not None
    assert [psutil.pid_exists(pid) for pid in generators.pids] == [False]


@pytest.fixture(scope="module")
def seeded(lab_data):
    del lab_data
    with labkit.cluster(replicas=0) as cluster:
        labkit.seed(cluster, users=1000)
        yield cluster


def record_exits(monkeypatch, exits, **context_managers):
    """Append each context manager's keyword to `exits` when its with-block has ended."""

    def wrap(step, original):
        @contextlib.contextmanager
        def recording(*arguments, **options):
            with contextlib.ExitStack() as stack:
                stack.callback(exits.append, step)
                yield stack.enter_context(original(*arguments, **options))

        return recording

    for step, (module, name) in context_managers.items():
        monkeypatch.setattr(module, name, wrap(step, getattr(module, name)))


def test_sigterm_ends_a_load_from_the_inside_out(seeded, monkeypatch):
    exits = []

    def measure_until_sigterm(*_):
        seeded.primary().configure({"work_mem": "5MB"})  # After an operation, the run gets the server log.
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(load_tests, "measure_arms", measure_until_sigterm)
    monkeypatch.setattr(load_tests, "save_logs", lambda *_, **__: exits.append("log"))
    record_exits(
        monkeypatch,
        exits,
        operations=(operation_events, "listen_for_operations"),
        sampler=(prepared_load, "sample_all_metrics"),
        table=(user_scripts, "lock_users_table"),
        run=(load_tests, "run_on_existing_cluster"),
        generators=(generator_pool, "borrow_generators"),
    )
    with pytest.raises(interrupts.Terminated), interrupts.raise_on_sigterm(then_end=False):
        labkit.load_test(seeded, "get-user", label="terminated")
    # The sampler listens for operations too.
    assert exits == ["operations", "operations", "sampler", "table", "log", "run", "generators"]
    assert labkit.open_run("terminated").status == "failed"


@pytest.mark.parametrize("condition", ["= %s", "=%s", "IN (%(id)s)"])
def test_placeholder_in_a_workload_gets_advice_on_variables(cluster, condition):
    with pytest.raises(labkit.BadInput, match="variables, not placeholders"):
        labkit.load_test(cluster, f"SELECT * FROM generate_series(1, 3) AS id WHERE id {condition}")


def test_advice_on_placeholders_works_and_is_not_given_for_other_errors(seeded):
    query = "SELECT * FROM users WHERE id::text = %s::text"
    with pytest.raises(labkit.BadInput) as raised:
        labkit.load_test(seeded, query)
    lines = re.findall("`(.*?)`", str(raised.value))
    assert len(lines) == 2
    for line in lines:
        script = f"{line}\n{query.replace('%s', ':id')}"
        assert labkit.load_test(seeded, script, vus=1, think_s=0.02, duration_s=0.5, warmup_s=0).passed
    with pytest.raises(labkit.BadInput) as raised:
        labkit.load_test(seeded, "SELECT nothing FROM users WHERE first_name LIKE '%s'")
    assert "placeholders" not in str(raised.value)
