"""Each lesson's cell "The same with the kit" shows on real servers what its lesson is about."""

import dataclasses
import sys

import matplotlib.pyplot as plt
import nbformat
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory, prepare

from labkit._internal import paths
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.course import outline
from labkit.kit.temporary.factory import DEFAULT_SETTINGS

CELLS = {
    path.name[:2]: cell.source
    for path in outline.list_lesson_notebooks()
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
FEW_USERS = {"users=20_000": "users=2000"}
SHORT_TURNS = {"duration_s=3": "duration_s=2, turns_s=1"}
LIGHTER = {
    "00": {"vus=4": "vus=4, think_s=0.02"},
    "01": FEW_USERS | SHORT_TURNS,
    "02": FEW_USERS | {"duration_s=3": "duration_s=2"},
    "03": {'"vus": 8': '"vus": 8, "think_s": 0.02', '"rate": 1000': '"rate": 200, "connections": 8'},
    "04": FEW_USERS | {"4000, 16_000, ": ""},
    "05": FEW_USERS | {"10, 100, ": ""},
    "09": {"rate=1000": "rate=200, connections=4"},
    "10": {"vus=10": "vus=10, think_s=0.05"},
    "11": {"vus=10": "vus=10, think_s=0.02"},
    "12": {"vus=10": "vus=10, think_s=0.02"},
    "15": SHORT_TURNS | {"300000": "3000"},
    "16": {"vus=16": "vus=16, think_s=0.01"},
}
"""Replacements in a cell's text. A closed loop without think time takes all the CPU it can get."""


@pytest.fixture(scope="module")
def copied_clusters(lab_data):
    """Make `labkit.cluster()` copy a prepared cluster, instead of running initdb and pg_basebackup for each cell."""
    del lab_data
    with folder_for_servers(in_memory()) as folder, pytest.MonkeyPatch.context() as patch:
        with data_in(folder):
            template = prepare("template", 2, DEFAULT_SETTINGS)

        def copy(provider, spec):
            template.create_clone(paths.clusters_folder(), spec.name, spec.replicas)
            return provider._resume(
                state.read_cluster_state(paths.clusters_folder(), spec.name), dataclasses.replace(spec, base_port=0)
            )

        patch.setattr(EmbeddedProvider, "_create", copy)
        yield


@pytest.mark.before_release
@pytest.mark.long
@pytest.mark.usefixtures("copied_clusters")
@pytest.mark.parametrize("number", sorted(CELLS.keys() | CHECKS.keys()))
def test_library_example_cell_runs_standalone_and_shows_the_effect_that_its_lesson_teaches(number):
    source, variables = CELLS[number].replace("duration_s=", "warmup_s=0.1, duration_s="), {}
    for old, new in LIGHTER.get(number, {}).items():
        assert old in source
        source = source.replace(old, new)
    try:
        exec(source, variables)
    finally:
        plt.close("all")
    assert eval(CHECKS[number], variables | {"sys": sys})
