"""`make report` with its own configuration, on embedded servers and in Docker."""

import os
import re
import shlex
import subprocess
from dataclasses import dataclass, replace

import pytest
from bs4 import BeautifulSoup
from fixtures.command_line import HANG_DEADLINE_S, LABKIT
from fixtures.optional_programs import needs

import labkit
from labkit._internal import paths
from labkit._internal.names import GET_USER
from labkit._internal.number_formatting import format_relative_change
from labkit.analysis.report import html_embedding
from labkit.analysis.summaries.read_sentences import format_amount
from labkit.clusters.system import procfs
from labkit.experiments.read_scaling import opening
from labkit.experiments.shared import cpu_quota

pytestmark = [pytest.mark.usefixtures("lab_data"), pytest.mark.timeout(HANG_DEADLINE_S + 300)]
PER_NODE = ["cpu_percent", "memory_bytes", "read_bytes_per_s", "written_bytes_per_s"]
IN_DOCKER = ["cached_bytes", "received_bytes_per_s", "sent_bytes_per_s"]


@dataclass(frozen=True)
class ReportJob:
    """A target of the Makefile. Without `duration_s` or `only_workload`, the target's own values apply."""

    target: str
    duration_s: int | None = None
    only_workload: str | None = None

    def __str__(self) -> str:
        return f"{self.target}-{self.duration_s}s" if self.duration_s else self.target


FULL_REPORT, DOCKER_REPORT = ReportJob("report"), ReportJob("docker-report")
SMALL_REPORT = ReportJob("report", duration_s=4, only_workload=GET_USER)
each_report = pytest.mark.parametrize(
    "made",
    [
        SMALL_REPORT,
        pytest.param(
            replace(DOCKER_REPORT, only_workload=GET_USER), marks=[needs("docker"), pytest.mark.before_release]
        ),
    ],
    ids=str,
    indirect=True,
    scope="module",
)


def arguments_of(target, *variables):
    """Return the arguments that the Makefile passes to labkit."""
    command = ["make", "--dry-run", "--old-file=install", "-C", str(paths.project_folder()), target, *variables]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    (line,) = (line for line in lines if "labkit run" in line)
    return shlex.split(line)[1:]


@pytest.fixture(scope="module", params=[FULL_REPORT, pytest.param(DOCKER_REPORT, marks=needs("docker"))], ids=str)
def made(request):
    """Return the run and the command's output. The table is smaller than by default: seeding takes long.

    benchmarks/speed uses the fixture's own parameters, and this file those of `each_report`.
    """
    job = request.param
    name, provider = f"report-{os.getpid()}", "docker" if "docker" in job.target else "embedded"
    duration = [f"DURATION={job.duration_s}"] if job.duration_s else []
    command = [LABKIT, *arguments_of(job.target, "USERS=20000", *duration), "-p", f"cluster={name}"]
    command += ["--label", f"{name}-{job}"]
    if job.only_workload:
        command += ["-p", f"workloads={job.only_workload}"]
    try:
        done = subprocess.run(
            command, cwd=paths.project_folder(), capture_output=True, text=True, timeout=HANG_DEADLINE_S, check=False
        )
    finally:
        labkit.down(name, provider=provider, purge=True)
    assert done.returncode == 0, done.stderr
    return labkit.open_run(f"{name}-{job}"), done


@pytest.fixture
def job(request):
    """Return the job that `made` has run for this test."""
    return request.node.callspec.params["made"]


def count_workloads(run):
    return run.table().workload.nunique()


def fewest_points(run):
    """Check that each metric has a series per node, workload and arm, and return the length of the shortest."""
    points = labkit.frames.resources(run).drop_duplicates().groupby(["node", "metric", "workload", "arm"]).size()
    uncounted = labkit.frames.not_measured(run).query("reason.str.contains('block I/O')")["metric"].tolist()
    metrics = [name for name in PER_NODE + IN_DOCKER * (run.record.provider == "docker") if name not in uncounted]
    every = [("host", "load1"), *((node, name) for node in ("pg1", "pg2", "pg3") for name in metrics)]
    for series in every:
        assert len(points[series]) == 2 * count_workloads(run), series
    return min(points[series].min() for series in every)


@each_report
def test_every_metric_has_a_series_per_node_and_arm(made, job):
    run, _ = made
    assert fewest_points(run) >= 2
    assert run.per_second().groupby(["workload", "arm"]).size().min() >= (job.duration_s or 8)


@each_report
def test_results_appear_in_the_heading_and_not_in_progress_output(made):
    run, done = made
    shared, *_ = rows = [row for row in run.answer.rows if row.measure == "requests/s"]
    assert "CPU fell" in run.answer.heading
    limits = {limit.resource for limit in opening.find_limits(run).values()}
    words = [word for word in run.answer.heading.split() if re.search("[a-z]", word)]
    assert len(words) <= (70 if len(limits) == 1 else 85)  # each further limit has a clause
    assert f"{format_relative_change(shared.change)} (95 % CI " in run.answer.heading
    assert shared.low < shared.change < shared.high
    assert shared.interleaved or "too long" in run.record.interleaved[0].skipped, "on a very busy machine"
    latencies = [row for row in run.answer.rows if row.measure.endswith("ms")]
    has_card = any("latency" in follow_up.question for follow_up in run.answer.next)
    assert has_card == any(row.substantial_direction != "nothing" for row in latencies)
    assert "reads" not in done.stderr
    if cpu_quota.explain_quota_unavailable(run.record.provider, 2, 0.25):
        assert "was skipped" in run.answer.heading
    else:
        assert len(rows) == count_workloads(run) + 1
        assert format_amount(rows[-1]) in run.answer.adds or rows[-1].verdict != "higher"
        assert labkit.compare.arms(run).iloc[-1]["relative"] == pytest.approx(rows[-1].change)
        assert [arm.connections for arm in run.record.interleaved[-1].arms.values()] == [4, 8]


@each_report
def test_summary_fits_a_screen_and_each_change_is_the_ratio_of_its_figures(made):
    """How many rows fit below the heading depends on the results, so test_cli_summaries.py counts them on a sample."""
    run, done = made
    for measure, metric in {"requests/s": "requests_per_s", "p50, ms": "p50_ms", "p99, ms": "p99_ms"}.items():
        rows = [row for row in run.answer.rows if row.measure == measure]
        assert len(rows) >= count_workloads(run)
        figures = [figure for row in rows[: count_workloads(run)] for figure in (row.before, row.value)]
        assert figures == pytest.approx(run.table()[metric].tolist())
        assert [row.change for row in rows] == pytest.approx([row.value / row.before - 1 for row in rows])
    assert run.answer.heading in " ".join(done.stdout.split())
    assert len(done.stdout.splitlines()) < 24


@each_report
def test_report_page_shows_every_metric_without_a_click(made):
    run, _ = made
    page = run.report_path.read_text(encoding="utf-8")
    start = page.index('id="over-time"')
    assert page.count("<details", 0, start) == page.count("</details>", 0, start)
    visible = page[start : page.index("<details", start)]
    titles = ["Throughput", "Latency", "CPU", "Memory", "Disk reads", "Disk writes"]
    titles += ["Page cache", "Network received", "Network sent"] * (run.record.provider == "docker")
    titles.append(
        "Load average of each node" if procfs.HAS_PROCFS or run.record.provider == "docker" else "Load average"
    )
    for title in titles:
        if "block I/O" in visible and title.startswith("Disk"):
            continue
        figures = re.findall(rf'<figure class="panels"><figcaption>{title}\b.*?</figure>', visible)
        assert len(figures) == count_workloads(run), title
        for figure in figures:
            assert re.findall(r'class="plot" data-name="([^"]+)"', figure) == ["primary alone", "replicas"]
            assert figure.count("<svg") == 2
    assert "pg1 (primary)" in visible
    assert "queries differ" not in page
    assert max(len(html_embedding._plain_text(cell)) for cell in re.findall(r"(?s)<td[^>]*>(.*?)</td>", page)) <= 150


@each_report
def test_report_page_has_the_primarys_rows_of_the_table_above_its_charts(made):
    run, _ = made
    page = BeautifulSoup(run.report_path.read_text(encoding="utf-8"), "html.parser")
    section = page.find(id="primary").parent
    assert section.find_next_sibling().h2["id"] == "over-time"
    shown = [[cell.text for cell in row("td")] for row in section.select("tbody tr") if not row.th]
    rows = labkit.tables.side_by_side(run).xs("pg1 (primary)", level=1)
    assert shown == [[metric, *cells] for (_, metric), *cells in rows.itertuples()]
    assert set(rows.xs("connections", level=1)["replicas"]) == {"0"}


@pytest.mark.quick
def test_make_variables_set_dataset_size_users_and_duration():
    words = arguments_of("report", "USERS=5000", "VUS=70", "DURATION=300")
    given = dict(word.split("=") for word in words if "=" in word)
    p = labkit.ReadScaling.load(paths.project_folder() / words[words.index("-f") + 1], given)
    assert (p.users, p.vus, p.measured_in_turns_s) == (5000, 70, 300)
