"""`labkit.collect` has every measured row, and keeps different loads apart."""

import nbformat
import pytest
from fixtures.synthetic_runs import ARMS, as_if_asked, sample_of, shares_samples
from releases import saving

import labkit
from labkit._internal.notice_records import FIGURES_MIME
from labkit.results.store import save_script

pytestmark = pytest.mark.slow


def write_notebook(path, runs):
    outputs = [nbformat.v4.new_output("display_data", {FIGURES_MIME: run._build_notebook_record()}) for run in runs]
    nbformat.write(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell("", outputs=outputs)]), path)


@shares_samples
@pytest.mark.parametrize("experiment", ["concurrency-sweep", "read-scaling", "cpu-budget", "routing", "quorum-commit"])
def test_every_throughput_of_an_experiment_is_collected(tmp_path, experiment):
    run = sample_of(experiment)
    write_notebook(tmp_path / "a.ipynb", [run])
    collected = labkit.collect(tmp_path, resources=True)
    assert set(run.table()["requests_per_s"]) <= set(collected.query("measure == 'requests/s'")["value"])
    assert saving.find_parquet_errors({"collect": collected}) == {}


@shares_samples
def test_steps_of_a_sweep_are_points_of_one_series_for_each_arm(tmp_path):
    run = sample_of("concurrency-sweep")
    write_notebook(tmp_path / "a.ipynb", [run])
    points = labkit.collect(tmp_path).query("measure == 'requests/s' and vus_of_run > 0")
    assert points[["vus_of_run", "value"]].to_numpy().tolist() == run.table()[["vus", "requests_per_s"]].values.tolist()
    assert points["series"].nunique() == 2


def test_loads_with_other_scripts_or_rates_do_not_look_like_repetitions(tmp_path, make_run):
    def measure(seed, text, rate):
        run = make_run(workloads=("get-user",), arms=ARMS[:1], rounds=1, block_s=1.0, rate=100, seed=seed)
        save_script(run, "script", text)
        return as_if_asked(run, "load-test", workload="script", on=ARMS[0], rate=rate)

    write_notebook(tmp_path / "a.ipynb", [measure(1, "SELECT 1", 50), measure(2, "SELECT 2", 50)])
    write_notebook(tmp_path / "b.ipynb", [measure(3, "SELECT 1", 200)])
    rows = labkit.collect(tmp_path).query("measure == 'p50, ms' and series.str.startswith('script')")
    assert rows["rate"].tolist() == [50, 50, 200]
    assert rows["series"].iloc[0] != rows["series"].iloc[1]
    assert rows["checksum"].iloc[0] == rows["checksum"].iloc[2] != rows["checksum"].iloc[1]
