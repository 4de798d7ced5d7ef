"""A node that is too slow for the sampler is down only while it serves nobody. The runs are synthetic, of 20 s."""

import json
from pathlib import Path

import numpy as np
import pytest
from fixtures.run_records import a_load, a_server
from fixtures.synthetic_runs import SECOND, requests

from labkit._internal.names import API
from labkit.analysis.frames.node_outages import find_outages
from labkit.results import layout
from labkit.results.schema.events import KeyedWritesTarget, ProbeFailed, ProbeRecovered
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow


def build_run(folder: Path, load: str, fault: str = "", reason: str = "no answer within 2 s") -> Run:
    """Write a load whose probe of pg1 fails from second 5 on. A `fault` lasts from second 10 to the end."""
    run = RunStore(folder).create("load-test", {}, provider="embedded", nodes=[a_server("pg1", "primary")])
    end_s, target = 10 if fault else 20, "pg1" if load == "sql" else API
    start_ns = np.arange(10 * end_s) * SECOND // 10
    with run.open_table_writer("ops", f"{layout.block_prefix(0)}load") as ops:
        ops.write(requests(0, start_ns, 1_000_000, start_ns < 0, node=(np.zeros(len(start_ns), np.int32), [target])))
    seconds = np.arange(21)
    series = {"in_recovery": 0 * seconds[:3], "cpu_seconds_total": seconds.clip(0, end_s if fault == "pause" else 20)}
    if load == "http reads":
        series["sent_bytes_total"] = 10**5 * seconds[: end_s + 1 if fault == "partition" else 21]
    with run.open_table_writer("samples") as samples:
        for metric, values in series.items():
            names = {"node": ["pg1"] * len(values), "metric": [metric] * len(values)}
            samples.write({"t_ns": seconds[: len(values)] * SECOND, **names, "value": values.astype(float)})
    failure = ProbeFailed(node="pg1", probe="server", reason=reason, t_ns=5 * SECOND)
    (run.path / "events.jsonl").write_text(f"{failure.model_dump_json()}\n", encoding="utf-8")
    if load == "http writes":
        primary = {"primary": "pg1", "system_identifier": "1", "timeline": 1, "oldest_xid": 1, "started": {}}
        writes = {"requests": [], "response_keys": {}, "commits_asynchronously": False}
        run.record_event(KeyedWritesTarget.model_validate({**primary, **writes}))
        (log := layout.make_key_log_path(run.path)).parent.mkdir()
        log.write_text("\n".join(json.dumps({"outcome": "ok", "t_ns": int(t)}) for t in start_ns), encoding="utf-8")
    run.update(blocks=[a_load(to_ns=20 * SECOND, requests=len(start_ns), connections={target: 4}, arm="api")])
    run.set_status("complete")
    return run


@pytest.mark.parametrize("load", ["sql", "http writes", "http reads"])
@pytest.mark.parametrize("reason", ["no answer within 2 s", "canceling statement due to statement timeout"])
def test_slow_node_is_not_down(tmp_path: Path, load: str, reason: str) -> None:
    run = build_run(tmp_path, load, reason=reason)
    assert not find_outages(run)
    assert set(run.resources()["role"]) == {"primary"}


@pytest.mark.parametrize("load", ["sql", "http writes", "http reads"])
@pytest.mark.parametrize("fault", ["pause", "partition"])
def test_slow_node_is_down_once_it_stops_serving(tmp_path: Path, load: str, fault: str) -> None:
    run = build_run(tmp_path, load, fault)
    assert [outage.down_s for outage in find_outages(run)] == [pytest.approx(10, abs=1)]
    assert set(run.resources().query("second < 10")["role"]) == {"primary"}
    assert set(run.resources().query("second > 12")["role"]) == {"down"}


@pytest.mark.parametrize(("per_s", "down_s", "is_outage"), [(1000, 0.8, True), (1000, 0, False), (4, 0, False)])
def test_short_outage_counts_if_the_routing_avoided_the_node_without_an_error(tmp_path, per_s, down_s, is_outage):
    """Without an outage, only the sampler's session has ended."""
    run = RunStore(tmp_path).create("load-test", {}, nodes=[a_server(name, "replica") for name in ("pg2", "pg3")])
    start_ns = np.arange(10 * per_s) * SECOND // per_s
    nodes = np.arange(len(start_ns), dtype=np.int32) % 2
    nodes[(start_ns >= 4.9 * SECOND) & (start_ns < (4.9 + down_s) * SECOND)] = 0
    with run.open_table_writer("ops", f"{layout.block_prefix(0)}load") as ops:
        ops.write(requests(0, start_ns, 1_000_000, start_ns < 0, node=(nodes, ["pg2", "pg3"])))
    failure = ProbeFailed(node="pg3", probe="server", reason="server closed the connection", t_ns=5 * SECOND)
    recovery = ProbeRecovered(node="pg3", probe="server", t_ns=6 * SECOND)
    (run.path / "events.jsonl").write_text(f"{failure.model_dump_json()}\n{recovery.model_dump_json()}\n", "utf-8")
    pools = {"connections": {"pg2": 2, "pg3": 2}, "nodes": ["pg2", "pg3"]}
    run.update(blocks=[a_load(to_ns=10 * SECOND, requests=len(start_ns), **pools)])
    run.set_status("complete")
    assert [outage.node for outage in find_outages(run)] == (["pg3"] if is_outage else [])
