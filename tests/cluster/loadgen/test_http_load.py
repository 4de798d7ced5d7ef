"""Load over HTTP against a real server: correct, wrong and error responses, and closed connections."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from urllib.request import urlopen

import pytest
from fixtures.loads import DATA, drive, load_on

from labkit.errors import BadInput, LoadError
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.routing import ServiceEndpoint
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload
from labkit.results.parquet import RunTables

SERVICE = Path(__file__).parents[2] / "subprocesses" / "users_service.py"


@pytest.fixture(scope="module")
def service() -> Iterator[str]:
    """The URL of a service for the users of `DATA`, which runs in its own process."""
    with socket.create_server(("127.0.0.1", 0), backlog=256) as listening:
        file = listening.fileno()
        words = [sys.executable, SERVICE, str(DATA.users), DATA.locale, str(file)]
        with subprocess.Popen(words, pass_fds=[file], stdin=subprocess.DEVNULL) as process:
            try:
                url = "http://{}:{}".format(*listening.getsockname())
                with urlopen(f"{url}/right/user/search?first_name=A&last_name=B", timeout=60):
                    yield url  # the service is ready
            finally:
                process.kill()


@pytest.fixture
def http_load(service: str, tmp_path: Path) -> LoadSpec:
    """A half-second load of ten users, each with its own connection."""
    return load_on(f"{service}/right", GetUserWorkload(DATA), tmp_path / "run", users=10)


def with_variant(spec: LoadSpec, how: str) -> LoadSpec:
    """Return the same load against the service variant `how`; see users_service.py."""
    return replace(spec, targets=tuple(replace(t, conninfo=t.conninfo.replace("right", how)) for t in spec.targets))


@pytest.mark.parametrize("how", ["right", "chunked", "closing"])
def test_every_correct_response_is_recorded(http_load: LoadSpec, how: str) -> None:
    """Also with chunked responses, and when the server closes the connection after each response."""
    result, ops = drive(with_variant(replace(http_load, checked_share=0.5), how))
    assert not result.sqlstates, result.problems
    assert result.requests == len(ops) >= 10
    assert set(ops["node"]) == {"service"}
    assert (ops["rows"] == 1).all()


@pytest.mark.parametrize("hit_ratio", [0.0, 1.0])
def test_http_searches_return_rows_according_to_the_configured_hit_ratio(http_load: LoadSpec, hit_ratio: float) -> None:
    result, ops = drive(replace(http_load, workload=SearchUsersWorkload(DATA, hit_ratio), checked_share=0.5))
    assert not result.sqlstates, result.problems
    assert ((ops["rows"] > 0) == bool(hit_ratio)).all()


def test_timing_phases_of_a_checked_request_sum_to_its_latency(http_load: LoadSpec) -> None:
    _, ops = drive(replace(http_load, checked_share=0.5))
    timings = RunTables(http_load.part.parent.parent).read_table("timings")
    assert len(timings) == pytest.approx(len(ops) / 2, rel=0.5, abs=5)
    parts = timings[["wait_ns", "way_in_ns", "handler_ns", "pool_ns", "query_ns", "way_out_ns"]]
    assert (parts >= 0).all(axis=None)
    assert (parts.sum(axis=1) == timings["latency_ns"]).all()
    assert set(zip(timings["start_ns"], timings["latency_ns"], strict=True)) <= set(
        zip(ops["start_ns"], ops["latency_ns"], strict=True)
    )


@pytest.mark.parametrize(
    ("how", "sqlstate"), [("busy", "LK503"), ("absent", "LK404"), ("other", records.SQLSTATE_WRONG_RESPONSE)]
)
def test_error_status_or_wrong_response_is_a_failed_request(http_load: LoadSpec, how: str, sqlstate: str) -> None:
    result, ops = drive(with_variant(http_load, how))
    assert set(ops["sqlstate"]) == {sqlstate}
    assert set(ops["outcome"]) == {"fail"}
    assert result.problems[sqlstate].startswith("service: ")


def test_json_check_detects_a_plausible_but_wrong_response(http_load: LoadSpec) -> None:
    result, ops = drive(with_variant(replace(http_load, checked_share=0.5), "changed"))
    assert set(result.sqlstates) == {records.SQLSTATE_WRONG_RESPONSE}
    assert (ops["outcome"] == "fail").mean() == pytest.approx(0.5, abs=0.25)


def test_open_loop_over_http_measures_from_the_scheduled_time(http_load: LoadSpec) -> None:
    result, ops = drive(replace(http_load, arrivals=OpenLoop(100, "constant")))
    assert 1 < len(ops) <= 51
    assert ops["start_ns"].sort_values().diff().dropna().tolist() == pytest.approx([1e7] * (len(ops) - 1), abs=10)
    assert not result.sqlstates


def test_unsupported_or_unreachable_http_load_fails_before_it_starts(http_load: LoadSpec) -> None:
    with pytest.raises(BadInput, match=r"append-rows .*HTTP"):
        run_load(replace(http_load, workload=AppendRowsWorkload()))
    with pytest.raises(BadInput, match="one protocol"):
        run_load(replace(http_load, targets=(*http_load.targets, Target("pg1", "host=127.0.0.1", 1))))
    with pytest.raises(LoadError, match=r"service: connection 1 of 10 .*refused"):
        run_load(replace(http_load, targets=ServiceEndpoint("http://127.0.0.1:1", 10).targets))
