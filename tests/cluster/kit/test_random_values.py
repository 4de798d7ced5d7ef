"""The seed of a load test, and the values that must differ between loads or connections."""

import ast
import re

import pandas as pd
import pytest
from fixtures.api_server import serve_api

import labkit
from labkit.analysis.statistics import compare
from labkit.clusters.waiting import wait_until
from labkit.kit import arguments
from labkit.kit.arguments import choose_random_seed

pytestmark = pytest.mark.before_release

BRIEF = {"vus": 1, "think_s": 0.01, "duration_s": 0.5, "warmup_s": 0}


@pytest.fixture(autouse=True)
def random_seeds(monkeypatch):
    """Undo the fixture `fixed_load_seed`."""
    monkeypatch.setattr(arguments, "choose_random_seed", choose_random_seed)


def test_a_script_samples_new_values_unless_it_gets_the_recorded_seed(make_cluster):
    cluster = make_cluster(replicas=0)
    cluster.primary().sql("CREATE TABLE sampled (id bigint)")

    def insert_values(**options):
        script = "\\set id random(1, 1000000000000)\nINSERT INTO sampled VALUES (:id)"
        run = labkit.load_test(cluster, script, **BRIEF, **options)
        return run, set(cluster.primary().sql("DELETE FROM sampled RETURNING id").id)

    (first, first_ids), (second, second_ids) = insert_values(), insert_values()
    repeated, repeated_ids = insert_values(seed=first.parameters["seed"])
    assert not first_ids & second_ids
    assert len(first_ids & repeated_ids) == min(len(first_ids), len(repeated_ids)) > 0
    assert compare.parameters([first, second], [repeated]).empty


def test_stored_options_are_the_documented_defaults_and_repeat_the_load(make_cluster):
    cluster = make_cluster(replicas=0)
    first = labkit.load_test(cluster, "insert", rate=20, duration_s=0.5)
    with labkit.background_load(cluster, "insert", rate=20) as writes:
        writes.wait_for_acknowledged()
    for function, run in {labkit.load_test: first, labkit.background_load: writes.run}.items():
        defaults = dict(re.findall(r"(?m)^(\w+) {2,}(\S+)", function.__doc__))
        assert defaults["seed"] == "None"
        assert run.parameters["processes"] == 1  # the default of `load_test` depends on the load
        for name in defaults.keys() - {"option", "seed", "processes", "hit_ratio", "name"}:  # no hit_ratio or name
            assert run.parameters[name] == ast.literal_eval(defaults[name]), name

    not_options = ("provider", "cluster", "replicas", "workload", "on")
    options = {name: value for name, value in first.parameters.items() if name not in not_options}
    assert options["seed_is_random"]
    assert labkit.load_test(cluster, "insert", **options).parameters == first.parameters


def test_background_http_loads_send_different_rows(cluster):
    def request_paths():
        with serve_api() as server:
            request = labkit.http(server.url).get("/user/{id}", pd.DataFrame({"id": range(1000)}))
            with labkit.background_load(cluster, request, vus=1, think_s=0.01):
                wait_until(lambda: len(server.received) >= 10, 30, "ten requests")
            return [received.path for received in server.received[:10]]

    assert request_paths() != request_paths()


@pytest.mark.parametrize("comparison", ["turns", "rounds"])
def test_each_http_arm_sends_its_own_rows_which_the_seed_repeats(cluster, comparison):
    rows = pd.DataFrame({"id": range(100_000)})

    def request_first_rows(arms):
        with serve_api() as server:
            requests = {arm: labkit.http(server.url).get(f"/{arm}/{{id}}", rows) for arm in arms}
            rounds = {"comparison": comparison} if len(arms) > 1 else {}
            labkit.load_test(cluster, requests, vus=1, duration_s=0.5, warmup_s=0, seed=7, **rounds)
        sent = [received.path.split("/") for received in server.received]
        return [[int(row) for _, name, row in sent if name == arm][:5] for arm in arms]

    old, new = request_first_rows(["old", "new"])
    assert not set(old) & set(new)
    if comparison == "rounds":
        assert request_first_rows(["old", "new"]) == [old, new]
        assert request_first_rows(["only"]) == [[90442, 95030, 24635, 43309, 71866]]  # as in 0.12.0


def test_client_ids_are_consecutive_across_processes(make_cluster):
    cluster = make_cluster(replicas=0)
    cluster.primary().sql("CREATE TABLE clients (id int, pid int)")
    labkit.load_test(
        cluster, "INSERT INTO clients VALUES (:client_id, pg_backend_pid())", vus=5, processes=2, duration_s=2
    )
    assert sorted(cluster.primary().sql("SELECT DISTINCT id, pid FROM clients").id) == [0, 1, 2, 3, 4]
