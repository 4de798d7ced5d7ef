"""Data stored by earlier releases still works: their runs are readable, and their clusters start intact."""

import json
import shutil
import tarfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory
from fixtures.command_line import invoke
from matplotlib.figure import Figure
from pyarrow import parquet
from releases import fields, lists, storing

import labkit
from labkit import Run
from labkit._internal import paths
from labkit.experiments import catalogue
from labkit.experiments.failover import figures, findings

RELEASES = sorted(file.parent for file in lists.FOLDER.glob("*/cluster.tar.xz"))
FIGURES: Mapping[str, Callable[[Run], Figure]] = {
    "read-scaling": lambda run: labkit.plots.headline(labkit.frames.rounds(run), labkit.reference(run)),
    "failover": lambda run: figures.plot_outage(
        findings.compute_acknowledged_write_rate(run), findings.load_step_times(run)
    ),
}
LOAD_TESTS = sorted(lists.FOLDER.glob("*/runs/load-test/*"))
RUNS = [run for release in RELEASES for run in sorted(release.glob("runs/*/*")) if run not in LOAD_TESTS]


@pytest.mark.parametrize("path", RUNS, ids=lambda path: f"{path.parents[2].name}-{path.parent.name}")
def test_run_stored_by_an_earlier_release_is_readable(path: Path, tmp_path: Path) -> None:
    run = labkit.open_run(str(shutil.copytree(path, tmp_path / path.parent.name / path.name)))
    tables = {part.parent.name for part in path.glob("*/*.parquet")}
    assert tables >= {"ops", "samples"}
    for table in tables:
        assert set(fields.read(path.parents[2])[table].split(", ")) <= set(run.table(table).columns)
    assert len(catalogue.get_experiment(run.experiment).findings.tabulate_main_metrics(run))
    assert FIGURES[run.experiment](run).axes
    if run.has_table("writes"):
        assert invoke("audit", str(run.path)).exit_code == 0


@pytest.mark.parametrize("path", LOAD_TESTS, ids=lambda path: f"{path.parents[2].name}-{path.name}")
def test_load_test_stored_by_an_earlier_release_keeps_its_requests_and_audit(path, tmp_path):
    run = labkit.open_run(str(shutil.copytree(path, tmp_path / path.parent.name / path.name)))
    stored_requests = sum(parquet.read_metadata(part).num_rows for part in path.glob("ops/*.parquet"))
    assert len(run.table("ops")) == stored_requests > 0
    assert run.plot(["throughput", "latency", "cpu"]).axes
    assert run.answer.short
    assert "<svg" in run.report().read_text(encoding="utf-8")
    if run.parameters["workload"] == "insert":
        (stored,) = (json.loads(file.read_text(encoding="utf-8")) for file in path.glob("audits/*.json"))
        (audit,) = run.audits().itertuples()
        assert audit.acknowledged == stored["acknowledged"] > 0
        assert len(labkit.frames.faults(run))
    else:
        assert set(labkit.frames.rounds(run)["arm"]) == {"primary", "replicas"}
        assert set(labkit.frames.interleaved(run)["arm"]) == {"primary", "replicas"}


def unpack(release: Path, clusters: Path) -> None:
    """Put a stored cluster into a folder of clusters, as a user who moves it would. Its files name the old place."""
    with tarfile.open(release / "cluster.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member  # The archive is the project's own
        archive.extractall(clusters)


@pytest.fixture
def clusters() -> Iterator[Path]:
    """A folder for clusters, where labkit looks for them."""
    with folder_for_servers(in_memory()) as folder, data_in(folder):
        yield paths.clusters_folder()
        labkit.down(storing.CLUSTER, purge=True)


OLDEST = "cc4d001"
UNCHANGED_CLUSTER_FORMAT = ("0.4.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0", "0.13.0")
"""The releases, except the newest, whose cluster has the same files, keys and settings as that of the one before."""
MARKS = {OLDEST: pytest.mark.quick} | dict.fromkeys(UNCHANGED_CLUSTER_FORMAT, pytest.mark.before_release)


@pytest.mark.parametrize(
    "release", [pytest.param(release, id=release.name, marks=MARKS.get(release.name, ())) for release in RELEASES]
)
def test_cluster_stored_by_an_earlier_release_starts_and_fails_over(release: Path, clusters: Path) -> None:
    unpack(release, clusters)
    cluster = labkit.up(storing.CLUSTER, 1)
    with cluster.primary().connect() as connection:
        assert connection.execute("SELECT count(*) FROM mine").fetchone() == (storing.ROWS,)
    labkit.seed(cluster, labkit.DatasetSpec(storing.USERS))
    gone = lists.list_unannounced_removals(lists.ON_A_CLUSTER)
    assert not gone, "\n".join(gone)
    assert not any(node.control.running() for node in cluster.nodes)
