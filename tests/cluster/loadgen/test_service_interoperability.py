"""The service checked by third-party tools: schemathesis for OpenAPI, and Prometheus for the metrics."""

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import hypothesis
import pytest
from fixtures.http_service import metric
from fixtures.optional_programs import needs

from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.loadgen.service import RunningService

pytestmark = pytest.mark.before_release
DEADLINE_S = 20.0


def test_responses_conform_to_the_openapi_document(service: RunningService) -> None:
    """schemathesis's `from_fixture` would be shorter, but it sets a private attribute that pytest 9.2 lacks."""
    import schemathesis  # slow to import, and every worker imports this file

    document = schemathesis.openapi.from_url(f"{service.url}/openapi.json")
    operations = [result.ok() for result in document.get_all_operations()]
    assert "/user/search" in [operation.path for operation in operations]
    for operation in operations:

        @hypothesis.given(hypothesis.strategies.one_of(*map(operation.as_strategy, schemathesis.GenerationMode)))
        @hypothesis.settings(max_examples=8, deadline=None, suppress_health_check=list(hypothesis.HealthCheck))
        def check(case: schemathesis.Case) -> None:
            case.call_and_validate()

        check()


@pytest.fixture(scope="module")
def prometheus() -> str:
    found = shutil.which("prometheus")
    assert found is not None
    return found


@needs("prometheus")
def test_metrics_pass_promtool_check(prometheus: str, client: httpx.Client) -> None:
    promtool = str(Path(prometheus).with_name("promtool"))
    checked = subprocess.run(
        [promtool, "check", "metrics"], input=client.get("/metrics").text, capture_output=True, text=True, check=False
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


@pytest.fixture
def scraping(prometheus: str, service: RunningService, tmp_path: Path) -> Iterator[httpx.Client]:
    """Start a Prometheus that scrapes the service every 200 ms."""
    target = {"job_name": "labkit", "static_configs": [{"targets": [service.url.removeprefix("http://")]}]}
    config = tmp_path / "prometheus.yml"
    config.write_text(
        json.dumps({"global": {"scrape_interval": "200ms", "scrape_timeout": "200ms"}, "scrape_configs": [target]})
    )
    with socket.create_server(("127.0.0.1", 0)) as probe:
        place = f"127.0.0.1:{probe.getsockname()[1]}"
    words = [f"--config.file={config}", f"--storage.tsdb.path={tmp_path / 'data'}", f"--web.listen-address={place}"]
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen([prometheus, *words], stdout=log, stderr=log)
    try:
        with httpx.Client(base_url=f"http://{place}", trust_env=False) as client:
            yield client
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


@needs("prometheus")
def test_a_real_prometheus_scrapes_every_pool(served: Cluster, client: httpx.Client, scraping: httpx.Client) -> None:
    def sizes() -> dict[str, str]:
        try:
            response = scraping.get("/api/v1/query", params={"query": "labkit_pool_size"})
        except httpx.TransportError:  # Prometheus is still starting
            return {}
        rows = response.json()["data"]["result"] if response.status_code == 200 else []
        return {row["metric"]["node"]: row["value"][1] for row in rows}

    expected = {node.name: f"{metric(client, 'labkit_pool_size', node=node.name):g}" for node in served.replicas()}
    wait_until(lambda: sizes() == expected, DEADLINE_S, "Prometheus to have read the service")
