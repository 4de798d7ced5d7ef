"""Which containers of a Compose project the charts show, in which colours, and when one is called the bottleneck."""

from pathlib import Path

import numpy as np
import pytest

import labkit
from labkit.analysis.frames.containers import number_lines
from labkit.analysis.frames.saturation_rules import describe_saturated_container
from labkit.analysis.html_charts.over_time import _break_at_gaps
from labkit.analysis.matplotlib_plots.style import node_style
from labkit.results.schema import RECORDING, Host, ImportedBlock, ServerRoleAndSettings
from labkit.results.store import Run, RunStore

_CORES = 4


def _make_run(
    folder: Path, cpu_percent: dict[str, float], limits: dict[str, float] | None = None, bytes_per_s: float = 1e5
) -> Run:
    """Make a recording of five seconds with constant usage. The names that begin with "db" are nodes."""
    run = RunStore(folder).create(RECORDING, {"log": "", "sample_interval_s": 1.0})
    nodes = [name for name in cpu_percent if name.startswith("db")]
    rows = [(second, "host", "cpu_percent", sum(cpu_percent.values()) / _CORES) for second in range(6)]
    for name, percent in cpu_percent.items():
        rates = {"cpu_seconds_total": percent / 100, "received_bytes_total": bytes_per_s, "sent_bytes_total": 0}
        for second in range(6):
            rows += [(second, name, metric, rate * second) for metric, rate in rates.items()]
            rows.append((second, name, "cpu_limit_cores", (limits or {}).get(name, _CORES)))
            rows += [(second, name, "in_recovery", 0)] if name in nodes else []
    seconds, names, metrics, values = map(list, zip(*rows, strict=True))
    with run.open_table_writer("samples") as writer:
        writer.write({"t_ns": [s * 10**9 for s in seconds], "node": names, "metric": metrics, "value": values})
    times = {"from_ns": 0, "warm_until_ns": 0, "to_ns": 5 * 10**9 + 1}
    run.update(
        blocks=[ImportedBlock(block=0, round=0, workload="recording", arm="cluster", requests=0, **times)],
        nodes=[ServerRoleAndSettings(name=name, role="primary", settings={}) for name in nodes],
        containers=[name for name in cpu_percent if name not in nodes],
        host=Host.model_construct(cores=_CORES, cpu="", memory_bytes=1, os=""),
    )
    run.set_status("complete")
    return run


@pytest.mark.parametrize(
    ("cpu_percent", "limits", "is_named"),
    [
        ({"db": 10, "backend": 49}, {"backend": 0.5}, True),  # at its limit
        ({"db": 30, "backend": 99}, {}, True),  # one full core
        ({"db": 80, "backend": 300}, {}, True),  # most of a saturated machine
        ({"db": 10, "backend": 60}, {}, False),
        ({"db": 10, "backend": 200}, {}, False),  # several threads, and idle cores
        ({"db": 290, "backend": 100}, {}, False),
        ({"db": 49, "backend": 49}, {"db": 0.5, "backend": 0.5}, False),
    ],
)
def test_backend_is_named_only_if_it_alone_is_saturated(
    tmp_path: Path, cpu_percent: dict[str, float], limits: dict[str, float], is_named: bool
) -> None:
    assert ("backend" in describe_saturated_container(_make_run(tmp_path, cpu_percent, limits))) == is_named


def test_busy_container_without_traffic_is_no_bottleneck(tmp_path: Path) -> None:
    assert not describe_saturated_container(_make_run(tmp_path, {"db": 10, "backup": 100}, bytes_per_s=0))


def test_each_line_has_its_own_colour_in_all_runs(tmp_path: Path) -> None:
    usage = {"db-master": 20.0, "db-slave1": 0.0, "adminer": 0.0, "backend": 50.0, "grafana": 0.1}
    runs = _make_run(tmp_path, usage), _make_run(tmp_path, usage | {"adminer": 30})
    first, second = ({line.get_label(): line.get_color() for line in run.plot("cpu").axes[0].lines} for run in runs)
    assert first.keys() == {"db-master", "db-slave1", "backend"}
    assert second == first | {"adminer": second["adminer"]}
    assert len(set(second.values())) == 4
    for axes in labkit.plots.side_by_side(runs, "cpu").axes:
        assert {line.get_label(): line.get_color() for line in axes.lines} == second


def test_numbered_nodes_keep_their_colours() -> None:
    for name, number in number_lines(["backend", "pg1", "pg3", "pg7"], 12).items():
        assert (node_style(name, number) == node_style(name)) == name.startswith("pg")


def test_a_repeated_reading_does_not_break_a_line_into_dots() -> None:
    seconds = np.array([0.2, 1.4, 2.8, 4.0, 4.0, 4.0, 4.0, 4.0, 4.0, 20.0])
    _, values = _break_at_gaps(seconds, np.ones(len(seconds)))
    assert np.flatnonzero(np.isnan(values)).tolist() == [9]
