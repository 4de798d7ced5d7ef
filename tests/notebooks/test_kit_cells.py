"""Each lesson's cell "The same with the kit" shows on real servers what its lesson is about."""

import sys

import matplotlib.pyplot as plt
import nbformat
import pytest

from labkit.experiments import course

CELLS = {
    path.name[:2]: cell.source
    for path in course.notebooks()
    for cell in nbformat.read(path, as_version=4).cells
    if "skip-execution" in cell.metadata.get("tags", [])
}
FAILOVER = "audit.acknowledged > 0 and audit.lost == 0"
TWO_TARGETS = "set(load.requests().node) == {'pg1', 'pg2', 'pg3'} and len(load.answer.rows) > 0"
CHECKS = {
    "00": FAILOVER,
    "01": TWO_TARGETS,
    "02": "sys.platform != 'linux' or loads['primary'].resources().cpu_percent.median() < 35",
    "03": "loads['constant rate'].run.table().p99_ms[0] > 300 and loads['closed loop'].run.table().max_ms[0] > 400",
    "04": "loads[64_000].table().p99_ms[0] > loads[1000].table().p50_ms[0]",
    "05": "loads[1000].table().p50_ms[0] > 5 * loads[1].table().p50_ms[0]",
    "06": "len(positions) == 2 and positions.behind.max() > 0",
    "07": "[frame.address[0] for frame in seen.values()] == ['old address', 'new address']",
    "09": "set(reads.run.requests().query('outcome != \"ok\"').node) == {victim.name}",
    "10": "len(loads) == 4 and all(load.table().requests[0] > 0 for load in loads.values())",
    "11": FAILOVER,
    "12": "audits['async'].lost > 0 and audits['ANY 1'].lost == 0 < audits['ANY 1'].acknowledged",
    "15": TWO_TARGETS,
    "16": "labkit.compare(loads[1], loads[8]).loc['requests_per_s'].notna().all()",
}


@pytest.mark.long
@pytest.mark.usefixtures("lab_data")
@pytest.mark.parametrize("number", sorted(CELLS.keys() | CHECKS.keys()))
def test_the_cell_runs_by_itself(number):
    variables = {}
    try:
        exec(CELLS[number], variables)
    finally:
        plt.close("all")
    assert eval(CHECKS[number], variables | {"sys": sys})
