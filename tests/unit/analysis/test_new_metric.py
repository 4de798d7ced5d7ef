"""A metric that is only declared in `METRICS` reaches the table of a hand-in."""

import json
import subprocess
import sys

import pytest

from labkit._internal.number_formatting import MIB
from labkit.results.schema import RECORDING, ImportedBlock, ServerRoleAndSettings
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow

# The modules that read METRICS do so on import, so the declaration needs a new process.
DECLARE_AND_TABULATE = """
import json, sys
from labkit.analysis import metric_definitions

metric_definitions.METRICS += (metric_definitions._server("swap", "swap", "Swap", "MiB", "swap_bytes", ""),)

import labkit

runs = {"before": sys.argv[1], "after": sys.argv[2]}
rows = {}
for name, brief in (("full", False), ("brief", True)):
    table = labkit.tables.side_by_side(runs, brief=brief)
    rows[name] = {node: cells for (_, node, metric), *cells in table.itertuples() if metric == "swap, MiB"}
frame = labkit.frames.side_by_side(runs, brief=True).query("metric == 'swap_bytes'")
rows["brief frame"] = frame[["node", "before", "after"]].values.tolist()
print(json.dumps(rows))
"""


def store_recording(store: RunStore, swap_mib: float) -> Run:
    roles = {"db-1": "primary", "db-2": "replica"}
    rows = [(second * 10**9, node, "swap_bytes", swap_mib * MIB) for second in range(6) for node in roles]
    run = store.create(RECORDING, {"sample_interval_s": 1.0, "log": ""})
    with run.open_table_writer("samples") as writer:
        writer.write(dict(zip(["t_ns", "node", "metric", "value"], map(list, zip(*rows, strict=True)), strict=True)))
    times = {"from_ns": 0, "warm_until_ns": 0, "to_ns": 5 * 10**9 + 1}
    run.update(
        provider="compose",
        blocks=[ImportedBlock(block=0, round=0, workload="recording", arm="cluster", requests=0, **times)],
        nodes=[ServerRoleAndSettings(name=name, role=role, settings={}) for name, role in roles.items()],
    )
    run.set_status("complete")
    return run


def test_declared_metric_is_in_the_full_and_the_brief_table(tmp_path):
    paths = [store_recording(RunStore(tmp_path), swap_mib).path for swap_mib in (40.0, 10.0)]
    output = subprocess.check_output([sys.executable, "-c", DECLARE_AND_TABULATE, *paths], text=True)
    cells = ["40", "10", "−75 %"]
    assert json.loads(output) == {
        "full": {"db-1 (primary)": cells, "db-2 (replica)": cells},
        "brief": {"db-1 (primary)": cells},
        "brief frame": [["db-1", 40 * MIB, 10 * MIB]],
    }
