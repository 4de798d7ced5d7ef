"""Disk rates in the charts and in lab 1's finding: background activity is neither magnified nor reported."""

import matplotlib.pyplot as plt
import numpy as np
import pytest
from bs4 import BeautifulSoup
from fixtures import synthetic_runs
from fixtures.read_findings import describe_comparisons

import labkit
from labkit.analysis.html_charts.over_time import build_overview_chart

pytestmark = pytest.mark.slow


@pytest.fixture
def make_reading_run(make_run, monkeypatch):
    def make(mib_per_s, source="cgroup"):
        def scale_reads(recipe, end, build=synthetic_runs._samples):
            samples = build(recipe, end)
            samples["value"][np.array(samples["metric"]) == "read_bytes_total"] *= mib_per_s
            return samples

        monkeypatch.setattr(synthetic_runs, "_samples", scale_reads)
        run = make_run(workloads=("get-user",), rounds=3, rate=200.0)
        run.update(disk_write_source=source)
        return labkit.open_run(run.path)

    return make


@pytest.mark.parametrize(("mib_per_s", "top"), [(0.01, 1), (50, 50)])
def test_disk_axes_cover_the_data_and_one_mib_per_second(make_reading_run, mib_per_s, top):
    run = make_reading_run(mib_per_s)
    figure = labkit.plots.side_by_side(run, ["disk", "data_read"])
    tops = [ax.get_ylim()[1] for ax in figure.axes if ax.lines]
    plt.close("all")
    page = BeautifulSoup(build_overview_chart(run).html() + labkit.over_time(run).html(), "html.parser")
    tops += [float(area["data-y"].split()[1]) for area in page.select('[data-y$="MiB/s"]')]
    assert len(tops) >= 8
    assert all(top <= each < 1.5 * top for each in tops), tops


@pytest.mark.parametrize(
    ("mib_per_s", "source", "expected"),
    [
        (0.9, "wchar", ["cached"]),
        (50, "cgroup", ["from 50 to 50 MiB/s"]),
        (50, "pg_stat_io", []),
        (0, "pg_stat_io", []),
        (0, None, []),
        (np.nan, "cgroup", []),
    ],
)
def test_finding_describes_the_disk_only_from_the_kernels_counters(make_reading_run, mib_per_s, source, expected):
    sentences = describe_comparisons({"reads": make_reading_run(mib_per_s, source)})
    for words, sentence in zip(expected, [each for each in sentences if "disk reads" in each], strict=True):
        assert words in sentence
