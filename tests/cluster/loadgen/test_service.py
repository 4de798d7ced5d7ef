"""The HTTP service's responses: endpoints, errors, headers and metrics, and the load generator's checks of them."""

import time
import uuid
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from fixtures.http_service import metric
from fixtures.loads import DATA, load_on

from labkit.clusters.cluster import Cluster
from labkit.loadgen import dataset
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.service import RunningService
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload
from labkit.metrics import Sampler, ServicePoolProbe
from labkit.results.parquet import RunTables
from labkit.results.store import RunStore

USER_ID = uuid.UUID(bytes=dataset.generate_ids(DATA)[:16])
POOL = {"size": 4, "in_use": 0, "idle": 4, "waiting": 0, "opened_total": 4}
COLUMNS = ("id", "first_name", "second_name", "birthdate", "biography", "city")


def row(cluster: Cluster, user: uuid.UUID) -> dict[str, str]:
    """Read a user's row from the primary, with all values as text."""
    with cluster.primary().connect() as connection:
        found = connection.execute(f"SELECT {', '.join(COLUMNS)} FROM users WHERE id = %s", (user,)).fetchone()
    assert found is not None
    return {name: str(value) for name, value in zip(COLUMNS, found, strict=True)}


@pytest.mark.parametrize("path", ["/user/get", "/v1/user"])
def test_get_user_returns_the_row_with_that_id(served: Cluster, client: httpx.Client, path: str) -> None:
    response = client.get(f"{path}/{USER_ID}")
    assert response.status_code == 200
    assert response.json() == row(served, USER_ID)


@pytest.mark.parametrize("path", ["/user/search", "/v1/user/search"])
def test_search_returns_every_user_matching_both_prefixes(served: Cluster, client: httpx.Client, path: str) -> None:
    known_user = row(served, USER_ID)
    asked = {"first_name": known_user["first_name"][:2], "last_name": known_user["second_name"][:2]}
    response = client.get(path, params=asked)
    with served.primary().connect() as connection:
        query = "SELECT id::text FROM users WHERE starts_with(first_name, %s) AND starts_with(second_name, %s)"
        expected = {name for (name,) in connection.execute(query, (*asked.values(),))}
    assert {user["id"] for user in response.json()} == expected
    assert known_user in response.json()
    assert (response.headers["x-limit"], response.headers["x-truncated"]) == ("100", "false")


def test_truncated_search_sets_the_x_truncated_header(served: Cluster, client: httpx.Client) -> None:
    first = row(served, USER_ID)["first_name"][:1]
    with served.primary().connect() as connection:
        users = "SELECT left(second_name, 1) FROM users WHERE starts_with(first_name, %s)"
        found = connection.execute(f"{users} GROUP BY 1 HAVING count(*) > 3", (first,)).fetchone()
    assert found is not None
    response = client.get("/user/search", params={"first_name": first, "last_name": found[0], "limit": 3})
    assert len(response.json()) == 3
    assert (response.headers["x-limit"], response.headers["x-truncated"]) == ("3", "true")


@pytest.mark.parametrize(
    ("path", "status", "message"),
    [
        ("/user/get/5", 400, "id: "),
        ("/user/get/' OR true --", 400, "id: "),
        (f"/user/get/{uuid.UUID(int=1)}", 404, "there is no user 00000000-0000-0000-0000-000000000001"),
        ("/user/search?first_name=A", 400, "last_name: Field required"),
        ("/user/search?last_name=A&first_name=", 400, "first_name: "),
        ("/user/search?first_name=A&last_name=A&limit=1000000", 400, "limit: "),
        ("/user/search?first_name=A&last_name=%00", 400, "last_name: "),
        ("/user", 404, "Not Found"),
        ("/health/", 404, "Not Found"),  # no redirect to the host that the request names
    ],
)
def test_invalid_requests_get_an_error_status_and_message(
    client: httpx.Client, path: str, status: int, message: str
) -> None:
    response = client.get(path)
    assert response.status_code == status
    assert response.json()["message"].startswith(message)


@pytest.mark.parametrize("prefix", ["%", "_", "\\", "'; DROP TABLE users; --", "%' OR '1'='1"])
def test_sql_metacharacters_in_a_search_are_treated_as_literals(client: httpx.Client, prefix: str) -> None:
    response = client.get("/user/search", params={"first_name": prefix, "last_name": prefix})
    assert (response.status_code, response.json()) == (200, [])


def test_timing_headers_report_timestamps_and_a_latency_breakdown(client: httpx.Client) -> None:
    before_ns = time.monotonic_ns()
    response = client.get(f"/user/get/{USER_ID}")
    after_ns = time.monotonic_ns()
    began_ns, ended_ns = map(int, response.headers["x-monotonic-ns"].split())
    assert before_ns < began_ns < ended_ns < after_ns
    spent = {
        name: float(ms) for name, ms in (part.split(";dur=") for part in response.headers["server-timing"].split(", "))
    }
    assert list(spent) == ["pool", "query", "app"]
    assert spent["app"] * 1e6 == pytest.approx(ended_ns - began_ns, abs=1)
    assert spent["query"] > 0
    assert spent["pool"] + spent["query"] < spent["app"]


def test_metrics_count_every_request_query_and_connection(served: Cluster, client: httpx.Client) -> None:
    def counts() -> list[float]:
        return [
            metric(client, "labkit_http_requests_total", route="/user/get/{id}", status="200"),
            metric(client, "labkit_query_seconds_count"),
            metric(client, "labkit_pool_acquire_seconds_count"),
        ]

    before = counts()
    for _ in range(10):
        client.get(f"/user/get/{USER_ID}")
    assert [after - was for after, was in zip(counts(), before, strict=True)] == [10, 10, 10]
    for node in served.replicas():
        assert metric(client, "labkit_pool_size", node=node.name) == 4
        assert metric(client, "labkit_pool_opened_total", node=node.name) == 4
        assert metric(client, "labkit_query_seconds_count", node=node.name) >= 5


@pytest.mark.parametrize("version", ["1.0.0", "x", ""])
def test_metrics_are_served_for_any_requested_openmetrics_version(client: httpx.Client, version: str) -> None:
    response = client.get("/metrics", headers={"Accept": f"application/openmetrics-text; version={version}"})
    assert response.status_code == 200
    assert "labkit_pool_size{" in response.text


def test_health_and_ready_endpoints_report_a_healthy_service(served: Cluster, client: httpx.Client) -> None:
    assert client.get("/health").json() == {"status": "alive"}
    assert client.get("/ready").json() == {"nodes": {node.name: "ready" for node in served.replicas()}}


def test_service_probe_samples_pool_metrics_from_the_current_url(
    served: Cluster, service: RunningService, client: httpx.Client, tmp_path: Path
) -> None:
    url = ""
    run = RunStore(tmp_path).create("sampling", {})
    with Sampler([], run, 60.0, probes=[ServicePoolProbe(lambda: url)]) as sampler:
        assert sampler.rows == 0
        url = service.url
        sampler.sample_now()
        for _ in range(10):
            client.get(f"/user/get/{USER_ID}")
        sampler.sample_now()
        url = "http://127.0.0.1:1"
        sampler.sample_now()
        url = ""
    samples = run.table("samples")
    for node in served.replicas():
        series = {name: list(rows.value) for name, rows in samples[samples.node == node.name].groupby("metric")}
        rise = {name: after - before for name, (before, after) in series.items()}
        assert rise.pop("query_seconds_total") > 0
        assert rise.pop("pool_acquire_seconds_total") > 0
        assert rise == {"queries_total": 5, "pool_acquires_total": 5} | {f"pool_{name}": 0 for name in POOL}
        assert {name: series[f"pool_{name}"][0] for name in POOL} == POOL
    failures = run.events().query("kind == 'probe_failed'")
    assert [(event.node, event.probe) for event in failures.itertuples()] == [("service", "pools")]
    assert "127.0.0.1:1" in failures.reason.iloc[0]


def test_two_generator_processes_get_correct_responses_and_consistent_timings(
    service: RunningService, tmp_path: Path
) -> None:
    spec = load_on(service.url, GetUserWorkload(DATA), tmp_path, users=8, checked_share=1)
    search = replace(
        spec,
        workload=SearchUsersWorkload(DATA, hit_ratio=0.5),
        part=tmp_path / "ops" / "searches.parquet",
        extra_table_file=None,
    )
    with GeneratorPool(processes=2) as generators:
        users = generators.run_sharded_load(spec)
        searches = generators.run_sharded_load(search)
    assert [shard.problems for shard in (*users, *searches)] == [{}] * 4
    timings = RunTables(tmp_path).read_table("timings")
    assert len(timings) == sum(shard.requests for shard in users) >= 8
    parts = timings[["wait_ns", "way_in_ns", "handler_ns", "pool_ns", "query_ns", "way_out_ns"]]
    assert (parts >= 0).all(axis=None)
    assert (parts.sum(axis=1) == timings["latency_ns"]).all()
    assert timings["query_ns"].median() > 10_000  # the round trip to PostgreSQL
