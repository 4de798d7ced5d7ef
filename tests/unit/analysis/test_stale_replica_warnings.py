"""Which replicas are called stale, and where. The runs are synthetic, of 20 s, with a sample every second."""

import numpy as np
import pytest
from fixtures.run_records import a_load, a_server
from fixtures.synthetic_runs import SECOND, requests

from labkit._internal.names import API
from labkit.analysis.summaries.run_comparison import summarize_comparison
from labkit.results import layout
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow

SECONDS = np.arange(21)
REPLICAS = ["pg2", "pg3"]
BREAKS = {"streaming": SECONDS < 10}
BREAKS_AND_SERVES = BREAKS | {"served_stale_reads": SECONDS > 10}


def build_run(folder, metrics, targets=("pg2",), served_s=20, primary_s=21, **fields):
    """Write a load that `targets` serve for `served_s`. Both replicas are healthy, except for `metrics`."""
    nodes = [a_server("pg1", "primary"), *(a_server(name, "replica") for name in REPLICAS)]
    run = RunStore(folder).create("load-test", {}, provider="embedded", nodes=nodes)
    start_ns = np.arange(10 * served_s) * SECOND // 10
    codes = np.arange(len(start_ns), dtype=np.int32) % len(targets)
    with run.open_table_writer("ops", f"{layout.block_prefix(0)}load") as ops:
        ops.write(requests(0, start_ns, 1_000_000, start_ns < 0, node=(codes, list(targets))))
    metrics = {"in_recovery": 1, "streaming": 1, "lag_s": 0, "served_stale_reads": 0} | metrics
    series = {(node, name): np.zeros(len(SECONDS)) + values for node in REPLICAS for name, values in metrics.items()}
    series["pg1", "in_recovery"] = np.zeros(primary_s)
    with run.open_table_writer("samples") as samples:
        for (node, metric), values in series.items():
            names = {"node": [node] * len(values), "metric": [metric] * len(values)}
            samples.write({"t_ns": SECONDS[: len(values)] * SECOND, **names, "value": values})
    load = a_load(to_ns=20 * SECOND, requests=len(start_ns), nodes=list(targets), connections=dict.fromkeys(targets, 4))
    run.update(blocks=[load], **fields)
    run.set_status("complete")
    return run


def list_named_replicas(warnings):
    return [node for warning in warnings for node in REPLICAS if f"from {node}" in warning]


CASES = {
    "healthy": ({}, {}, []),
    "breaks during the load": (BREAKS, {}, ["pg2"]),
    "breaks after its last read": (BREAKS, {"served_s": 9}, []),
    "reconnects at once": ({"streaming": SECONDS != 10}, {}, []),
    "10 s behind": ({"lag_s": 10}, {}, []),
    "11 s behind": ({"lag_s": 11}, {}, ["pg2"]),
    "promoted": ({"lag_s": SECONDS, "in_recovery": SECONDS < 5}, {}, []),
    "also paused": (BREAKS | {"lag_s": 60}, {"replay_pauses": {"pg2": "replay is paused"}}, ["pg2"]),
    "unused by an API": (BREAKS, {"targets": [API]}, []),
    "used by an API": (BREAKS_AND_SERVES, {"targets": [API], "load_writes": True}, REPLICAS),
    "writes to a killed primary": (BREAKS_AND_SERVES, {"targets": [API], "load_writes": True, "primary_s": 10}, []),
    "used by another load": (BREAKS_AND_SERVES, {"targets": ["pg1"]}, []),
}


@pytest.mark.parametrize(("metrics", "options", "expected"), CASES.values(), ids=CASES)
def test_a_replica_is_named_once_if_it_served_while_stale(tmp_path, metrics, options, expected):
    assert list_named_replicas(build_run(tmp_path, metrics, **options).warnings) == expected


@pytest.mark.quick
def test_every_stale_replica_is_named_beside_the_result_and_the_run_passes(tmp_path):
    healthy, *stale = (build_run(tmp_path, metrics, REPLICAS) for metrics in ({}, BREAKS, BREAKS))
    assert stale[0].passed
    assert list_named_replicas(str(stale[0]).splitlines()) == REPLICAS
    assert list_named_replicas(summarize_comparison([healthy], stale).leading_warnings) == REPLICAS
