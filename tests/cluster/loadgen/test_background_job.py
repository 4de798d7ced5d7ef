"""A background load starts, stops and reports its errors alike in a thread and in a worker process."""

from pathlib import Path

import pytest

from labkit.clusters.cluster import Cluster
from labkit.errors import LoadError
from labkit.experiments.shared.threaded_loads import start_concurrent_loads, start_unrecorded_load
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload


def _build_spec(cluster: Cluster, part: Path, options: str = "") -> LoadSpec:
    workload = ScriptWorkload("one", (parse_script("SELECT 1", "one", ()),), (1,))
    target = Target("pg1", cluster.primary()._own_conninfo("app", options=options), 1)
    return LoadSpec(workload, (target,), OpenLoop(20), 120.0, 0.0, 5.0, 0, part)


def test_stopping_a_job_ends_all_its_loads_and_leaves_no_control_file(
    cluster: Cluster, generators: GeneratorPool, tmp_path: Path
) -> None:
    specs = [_build_spec(cluster, tmp_path / f"{name}.parquet") for name in "abc"]
    with start_concurrent_loads(generators, specs[:2], tmp_path) as pair, start_unrecorded_load(specs[2]) as single:
        single.raise_if_failed()
    assert [result.interrupted for result in (*pair.stop(), single.stop())] == [True] * 3
    assert sorted(file.name for file in tmp_path.iterdir()) == ["a.parquet", "b.parquet"]


def test_a_load_that_cannot_connect_raises_its_error_at_the_start(
    cluster: Cluster, generators: GeneratorPool, tmp_path: Path
) -> None:
    refused = _build_spec(cluster, tmp_path / "a.parquet", "-c no_such_setting=1")
    with pytest.raises(LoadError, match="no_such_setting"):
        start_unrecorded_load(refused)
    with pytest.raises(LoadError, match="no_such_setting"):
        start_concurrent_loads(generators, [refused], tmp_path)
    assert not list(tmp_path.glob(".stop*"))
