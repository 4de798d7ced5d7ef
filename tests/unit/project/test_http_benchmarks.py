"""The HTTP benchmarks, without a load: parsing the output of other load generators, and comparing them."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks import http_clients, http_load
from benchmarks.http_clients import HttpJob, correct_latencies_like_wrk
from labkit.loadgen import dataset
from labkit.loadgen.workloads.get_user import GetUserWorkload

JOB = HttpJob("http://127.0.0.1:1", seed=5, users=3, seconds=1.0)
WRK = """Running 2s test
{"requests": 100, "seconds": 2.0, "errors": 0, "p50_ms": 1.5, "p90_ms": 2.5, "p99_ms": 9.0}"""
HEY = """
Summary:
  Requests/sec:	50.0000

Latency distribution:
  10% in 0.0010 secs
  50% in 0.0015 secs
  90% in 0.0025 secs
  99% in 0.0090 secs

Status code distribution:
  [200]	100 responses
"""


@pytest.mark.parametrize(("name", "output"), [("wrk", WRK), ("hey", HEY)])
def test_wrk_and_hey_get_the_same_url_and_their_output_is_parsed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, output: str
) -> None:
    (tmp_path / "said").write_text(output, encoding="utf-8")
    (tmp_path / name).write_text(f"#!/bin/sh\necho $* > {tmp_path}/asked\n/bin/cat {tmp_path}/said\n", encoding="utf-8")
    (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert not http_clients.is_missing(name)
    found = http_clients.run_client(name, JOB)
    assert found.pop("cpu_s") >= 0
    assert found == pytest.approx({"requests": 100, "seconds": 2, "p50_ms": 1.5, "p90_ms": 2.5, "p99_ms": 9})
    assert (tmp_path / "asked").read_text().strip().endswith(f"{JOB.url}{JOB.path}")
    (tmp_path / "said").write_text(output.replace("[200]", "[503]").replace('"errors": 0', '"errors": 1'))
    with pytest.raises(SystemExit, match="requests failed"):
        http_clients.run_client(name, JOB)


def test_load_generators_absent_from_path_are_reported_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert [name for name in http_load.LABELS if http_clients.is_missing(name)] == ["wrk", "hey", "k6"]


@given(st.lists(st.integers(1, 500), min_size=1, max_size=30), st.integers(1, 100))
def test_latency_correction_matches_wrk(latencies_us: list[int], expected_us: int) -> None:
    counts = Counter(latencies_us)
    for late in sorted(set(latencies_us)):  # wrk 4, stats_correct
        earlier = late - expected_us
        while late >= 2 * expected_us and earlier > expected_us:
            counts[earlier] += latencies_us.count(late)
            earlier -= expected_us
    found = Counter(correct_latencies_like_wrk(np.array(latencies_us, float), float(expected_us)).tolist())
    # wrk adds no sample at exactly the expected interval.
    del counts[expected_us], found[expected_us]
    assert found == counts


def test_labkit_requests_the_same_path_as_the_other_generators() -> None:
    requests = GetUserWorkload(dataset.DatasetSpec(1, seed=JOB.seed)).generate_http_requests(np.random.default_rng(1))
    assert {next(requests)[0].decode() for _ in range(3)} == {JOB.path}


def test_generators_are_compared_within_each_round() -> None:
    whole = {"requests": 100.0, "seconds": 1.0, "cpu_s": 0.001, "p50_ms": 1.0, "p90_ms": 2.0, "p99_ms": 3.0}
    mine = whole | {f"corrected_p{q}_ms": 4.0 for q in (50, 90, 99)}
    fast, slow = mine | {"requests": 400.0}, mine | {"requests": 200.0}
    measured = [
        {"labkit": fast, "wrk": whole | {"requests": 200.0}, "k6": whole},
        {"labkit": slow, "wrk": whole, "k6": whole},
    ]
    assert http_load.latency_ratio(measured, "wrk", 90)["median"] == 2
    assert http_load.latency_ratio(measured, "k6", 90)["median"] == 1
    compared = http_load.format_tables(measured).splitlines()[-2:]
    assert "| wrk -t1 | 2.00 (2.00 – 2.00) |" in compared[0]
    assert "| k6 | 3.00 (2.00 – 4.00) |" in compared[1]
