"""Docker without a daemon: statistics on cgroup v1 and v2, resource limits, and version checks."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit.clusters.providers.docker import compose_cli, container_limits, stats
from labkit.clusters.providers.docker.container_limits import EngineCapacity
from labkit.clusters.providers.docker.engine import Engine
from labkit.errors import BadInput, ClusterError, ProviderUnavailable

GIB = 2**30


def reading(memory: dict[str, int], blkio: Any, throttled_ns: int = 0) -> dict[str, Any]:
    return {
        "id": "c0ffee",
        "cpu_stats": {
            "cpu_usage": {"total_usage": 2_500_000_000},
            "throttling_data": {"throttled_time": throttled_ns},
        },
        "memory_stats": {"usage": 10**8, "stats": memory},
        "blkio_stats": {"io_service_bytes_recursive": blkio},
        "networks": {"eth0": {"rx_bytes": 5, "tx_bytes": 7}, "eth1": {"rx_bytes": 1, "tx_bytes": 2}},
    }


V1 = reading(
    {
        "inactive_anon": 1, "active_anon": 1, "inactive_file": 1, "active_file": 1,
        "total_inactive_anon": 30, "total_active_anon": 7, "total_inactive_file": 4, "total_active_file": 2,
    },
    [
        {"major": 254, "minor": 0, "op": "Read", "value": 100},
        {"major": 254, "minor": 0, "op": "Write", "value": 200},
        {"major": 254, "minor": 0, "op": "Sync", "value": 300},
        {"major": 7, "minor": 0, "op": "Write", "value": 50},
        {"major": 254, "minor": 0, "op": "Discard", "value": 1000},
    ],
    throttled_ns=1_500_000_000,
)  # fmt: skip
V2 = reading(
    {"anon": 20, "file": 50, "shmem": 17, "inactive_anon": 30, "active_anon": 7, "inactive_file": 4, "active_file": 2},
    [
        {"major": 254, "minor": 0, "op": "read", "value": 100},
        {"major": 254, "minor": 0, "op": "write", "value": 250},
    ],
)


@pytest.mark.parametrize(("given_by", "throttled_s"), [(V1, 1.5), (V2, 0.0)], ids=["cgroup v1", "cgroup v2"])
def test_cgroup_v1_and_v2_statistics_parse_to_the_same_usage(given_by: dict[str, Any], throttled_s: float) -> None:
    usage = stats.parse_usage(given_by, cpu_limit=0.25)
    assert usage.cpu_s == 2.5
    assert (usage.memory_bytes, usage.cached_bytes) == (37, 6)
    assert (usage.read_bytes, usage.written_bytes) == (100, 250)
    assert (usage.received_bytes, usage.sent_bytes) == (6, 9)
    assert (usage.throttled_s, usage.cpu_limit) == (throttled_s, 0.25)


@pytest.mark.parametrize("blkio", [None, []])
def test_missing_block_io_counters_are_unknown_not_zero(blkio: Any) -> None:
    assert stats.parse_usage(reading({}, blkio)).written_bytes is None
    assert {"read_bytes", "written_bytes"} <= set(stats.explain_unmeasured_metrics(reading({}, blkio)))


def test_podman_statistics_give_total_memory_and_no_throttled_time() -> None:
    podman = V2 | {
        "cpu_stats": {
            "cpu_usage": {"total_usage": 2_500_000_000},
            "cpu": 12.5,
            "throttling_data": {"periods": 0, "throttled_periods": 0, "throttled_time": 0},
        },
        "memory_stats": {"usage": 10**8, "limit": GIB},
    }
    usage = stats.parse_usage(podman, cpu_limit=0.25)
    assert (usage.cpu_s, usage.memory_bytes, usage.cached_bytes, usage.throttled_s) == (2.5, 10**8, None, None)
    assert set(stats.explain_unmeasured_metrics(podman)) == {"cached_bytes", "throttled_s"}
    assert stats.explain_unmeasured_metrics(V2) == {}


def test_stopped_container_has_no_statistics() -> None:
    ended = {"cpu_stats": {"cpu_usage": {"total_usage": 0}}}
    with pytest.raises(ClusterError, match="not running"):
        stats.StatsStream(lambda: ended, lambda: (each for each in []), lambda _: True).get_newest_reading_with_time()


def test_all_invalid_resource_limits_are_reported_together() -> None:
    wrong = {container_limits.CPUS_VARIABLE: "3", container_limits.MEMORY_VARIABLE: "64m"}
    with pytest.raises(BadInput) as refused:
        container_limits.check_container_limits(wrong, EngineCapacity(cpus=2, memory_bytes=8 * GIB))
    assert [problem.split(":")[0] for problem in refused.value.problems] == [
        container_limits.CPUS_VARIABLE,
        container_limits.MEMORY_VARIABLE,
    ]
    with pytest.raises(BadInput, match="CFS quota"):
        container_limits.check_container_limits(
            {container_limits.CPUS_VARIABLE: "1"}, EngineCapacity(2, GIB, limits_cpus=False)
        )
    for words in ("a lot", "1x", "nan", "-1g"):
        with pytest.raises(BadInput):
            container_limits.check_container_limits(
                {container_limits.MEMORY_VARIABLE: words}, EngineCapacity(2, 8 * GIB)
            )


@pytest.mark.parametrize(
    "fine",
    [
        {},
        {container_limits.CPUS_VARIABLE: "0", container_limits.MEMORY_VARIABLE: "0"},
        {container_limits.CPUS_VARIABLE: "0.25", container_limits.MEMORY_VARIABLE: "1g"},
    ],
)
def test_valid_resource_limits_are_accepted(fine: dict[str, str]) -> None:
    container_limits.check_container_limits(fine, EngineCapacity(cpus=2, memory_bytes=8 * GIB))


@given(st.integers(0, 2**40))
def test_memory_limit_is_parsed_with_unit_suffixes(amount: int) -> None:
    assert container_limits.parse_memory(str(amount)) == container_limits.parse_memory(f"{amount}b") == amount
    assert container_limits.parse_memory(f"{amount}k") * 1024 == container_limits.parse_memory(f"{amount}m")


class _OldEngine(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b'{"ApiVersion": "1.40", "Version": "19.03"}'
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Suppress the request log."""


def test_an_engine_that_is_too_old_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    server = HTTPServer(("127.0.0.1", 0), _OldEngine)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{server.server_port}")
    with pytest.raises(ProviderUnavailable, match=r"speaks API 1\.40, labkit needs 1\.41.*upgrade"):
        Engine()
    server.shutdown()
    server.server_close()


def test_missing_or_old_compose_error_explains_what_to_install(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ProviderUnavailable, match="docker-compose-plugin"):
        compose_cli.find_compose_command()
    (old := tmp_path / "docker").write_text("#!/bin/sh\necho v2.18.1\n")
    old.chmod(0o755)
    with pytest.raises(ProviderUnavailable, match=r"Compose 2\.19 or later"):
        compose_cli.find_compose_command()
