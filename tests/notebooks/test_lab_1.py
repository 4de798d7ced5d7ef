"""Lab 1 as a job, on other systems, and after a student's edits. fixtures/homework.py runs the first of these."""

import os
import re
import subprocess
import sys

import nbformat
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.hand_ins import check_hand_in, render_hand_in, run_hand_in, split_report
from fixtures.homework import (
    BIN,
    PROJECT,
    build_make_command,
    shares_homework,
    shares_variants,
    write_small_lab,
)
from fixtures.html_exports import count_images, images_in_exports
from fixtures.lab_sessions import open_lab
from fixtures.optional_programs import needs
from fixtures.papermill_jobs import read_checked_output, read_lab, run_checked_job

import labkit
from labkit._internal.number_formatting import format_number, format_relative_change

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)
TINY = {"users": 2000, "vus": 4, "connections": 4, "duration_s": 1}


@pytest.mark.parametrize(
    ("execution", "provider"),
    [
        pytest.param("homework_lab_1", "embedded", marks=shares_homework),
        pytest.param("lab_1_in_docker", "docker", marks=[needs("docker"), pytest.mark.before_release, shares_variants]),
    ],
    ids=["embedded", "docker"],
)
def test_lab_1_moves_the_load_to_the_replicas(request, execution, provider):
    folder = request.getfixturevalue(execution)
    notebook = read_checked_output(folder)
    # The HTML exports do not depend on the provider. They are slow, so `make test` skips them.
    figures = images_in_exports(notebook) if provider == "docker" else count_images(notebook)
    plain, collected = labkit.collect(folder), labkit.collect(folder, resources=True)
    assert set(plain["measure"].dropna()) == {"requests/s", "p50, ms", "p99, ms"}
    assert len(collected.query("node == '' and measure != 'errors'")) == len(plain)
    values = collected.pivot(index="series", columns="measure", values="value")
    alone, moved = values.loc["get-user, primary only, pg1"], values.loc["get-user, replicas, pg1"]
    assert (alone["connections"], moved["connections"]) == (4, 0)
    assert alone["CPU, % of a core"] > 0
    assert values.loc["get-user, replicas", "errors"] == 0
    assert figures == 5
    finding, conditions, evidence = split_report(check_hand_in(folder / "out.ipynb", figures - 1))
    assert all(fact in conditions for fact in ("| 5,000 |", "| 20 |", provider, "PostgreSQL 1", labkit.__version__))
    assert not re.search(r"\btargets?\b|one user|_lsn", conditions + evidence)
    assert "<b>Latency.</b>" in finding
    assert "found nobody" not in finding
    assert "load average" in finding
    assert "a name that exists | 1 |" in conditions
    assert "| least-in-flight |" in conditions
    assert not re.search(r"round-robin|least-in-flight|original report", finding + evidence)
    assert re.search(r"(?s)users_pkey.*1 row: [\da-f-]{36} \| .*users_names.*\d rows?: [\da-f-]{36} \| ", evidence)
    assert re.search(r"(?m)^host .*labkit_replication samehost scram-sha-256$", evidence)
    for workload in ("get-user", "search-users"):
        before, after = (values.loc[f"{workload}, {arm}", "requests/s"] for arm in ("primary only", "replicas"))
        change = format_relative_change(after / before - 1)
        assert f"{workload}, replicas {format_number(after)}" in finding
        assert re.search(rf"{workload}, primary only (over )?[\d.]+ % busy", evidence)  # the bars' alternative text
        assert values.loc[f"{workload}, one user", "p50, ms"] > 0
        assert f"| per second | {format_number(before)} | {format_number(after)} | {change}" in evidence


@shares_homework
def test_page_charts_every_metric_of_both_queries(homework):
    page = render_hand_in(homework / "homework.html")
    charts = [image["alt"] for image in page("img") if "over time: " in image["alt"]]
    metrics = ["throughput", "latency", "cpu", "memory", *(["disk", "node_load"] if sys.platform == "linux" else [])]
    assert [[metric for metric in metrics if metric in chart] for chart in charts] == [metrics] * 2, charts


@pytest.mark.quick
@pytest.mark.usefixtures("attached")
def test_lab_1_runs_on_attached_servers_without_a_superuser(tmp_path):
    checks = "assert not primary.sql('SELECT rolsuper FROM pg_roles WHERE rolname = current_user').rolsuper[0]"
    notebook = read_lab(1, {'"get-user": "get-user",': "", "vus=1, duration_s=1": "vus=1, duration_s=0.5"})
    run_checked_job(notebook, checks, tmp_path, provider="attach", quota_cpus=0, **TINY)
    finding, _, evidence = split_report(check_hand_in(tmp_path / "out.ipynb", 3))
    assert "no figures for the load average" in finding
    assert "Docker" not in finding
    assert "(permission denied)" in evidence
    assert "![throughput, latency over time" in evidence


@pytest.mark.before_release
@pytest.mark.usefixtures("lab_data")
def test_lab_1_on_macos_names_what_docker_adds_and_plots_only_what_it_measured(tmp_path):
    (labs := tmp_path / "notebooks/labs").mkdir(parents=True)
    write_small_lab(labs, 1, "", TINY | {"cluster_name": f"'mac-{os.getpid()}'"})
    command = [PROJECT / ".ci/as-on-macos", *build_make_command("notebook-report", f"BIN={BIN}")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    finding, conditions, evidence = split_report(check_hand_in(tmp_path / "build/lab1.ipynb", 4))
    notices = {"PROVIDER=docker": done.stderr.partition("Lab 1")[0], 'provider = "docker"': finding}
    for option, text in notices.items():
        assert re.search(f"load average, the kernel.s disk I/O and .* CPU quota are skipped.*{option}", text)
    assert "quota" not in evidence
    assert "CPU quota" not in conditions
    assert evidence.count("![throughput, latency, cpu, memory over time") == 2


SLOW_SEARCH = "SELECT pg_sleep(0.05)"
OWN_LOAD = """
primary.sql("CREATE SEQUENCE IF NOT EXISTS numbers; GRANT USAGE ON numbers TO PUBLIC")
mine = labkit.load_test(cluster, "SELECT 1 / (nextval('numbers') % 5)", vus=1, duration_s=0.5, label="my own load")
mine.table().set_index("arm")"""


def export(lab, folder):
    """Return the finding and the evidence of a session's hand-in, which must be current."""
    nbformat.write(lab.notebook, folder / "lab.ipynb")
    result = run_hand_in(folder / "lab.ipynb")
    assert result.exit_code == 0, result.output
    assert "out of date" not in result.output
    finding, _, evidence = split_report((folder / "lab.md").read_text())
    return finding, evidence


def read_rates(evidence):
    """Return the primary's throughput in the table below each query's heading."""
    found = re.findall(r"(?s)\n### (.+?)\n.*?\| per second \| ([\d,.]+)", evidence)
    return {name: float(rate.replace(",", "")) for name, rate in found}


@pytest.mark.before_release
@pytest.mark.skipif(sys.platform != "linux", reason="embedded servers have a CPU quota only on Linux")
@pytest.mark.usefixtures("lab_data")
def test_hand_in_follows_ordinary_edits_of_lab_1(tmp_path):
    sizes = TINY | {"duration_s": 0.5, "turns_s": 0.5}
    with open_lab(1, tmp_path, sends_ids=True, interactive=True, **sizes) as lab:
        (example,) = re.findall(r'(?s)"city": .*""",', "".join(cell.source for cell in lab.notebook.cells))
        queries, loads, figures = map(lab.find, ("queries = {", "runs = {}", "metrics = ["))
        built_in, original_loads = queries.source, loads.source
        queries.source = f'queries = {{{example} "search-users": "{SLOW_SEARCH}", "by id": "get-user"}}'
        sample = 'label=f"my {name}", sample={"sessions": "SELECT count(*) FROM pg_stat_activity"},'
        loads.source = loads.source.replace("policy=policy,", f"policy=policy, {sample}")
        figures.source = re.sub(r"metrics = \[.*\]", 'metrics = ["throughput", "sessions"]', figures.source)
        lab.notebook.cells.insert(lab.notebook.cells.index(figures) + 1, nbformat.v4.new_code_cell(OWN_LOAD))
        lab.notebook.cells.remove(lab.find("first = next("))  # saves time
        lab.run_range()
        lab.run("job.finish()")
        finding, evidence = export(lab, tmp_path)
        rates = read_rates(evidence)
        assert list(rates) == ["city", "search-users", "by id"]
        assert rates["search-users"] <= 4 / 0.05 * 1.1 < min(rates["city"], rates["by id"])
        assert all(name in finding.partition("![")[0] for name in rates)
        assert all(f"![throughput, sessions over time: {name}" in evidence for name in rates)
        assert all(text in evidence for text in (SLOW_SEARCH, "SELECT city FROM users", "users_pkey"))
        assert "LIKE" not in evidence
        assert all(f"\n| {name} | primary only |" in evidence for name in (*rates, "city with quota"))
        assert re.search(r"At [\d.]+ cores for each server, (the throughput of )?city ", finding)
        assert not re.search(r"\bscript, (replicas|one user)", finding + evidence)
        assert re.search("my own load.*division by zero", evidence)

        # After Run All: drop the index, and measure only the search, with several numbers of users.
        lab.add('primary.sql("DROP INDEX users_names")\ncluster.wait_for_catchup()')
        queries.source = built_in.replace('"get-user": "get-user",', "")
        loads.source = original_loads.replace("for name, query in queries.items():", "for n in (1, 2):")
        for old, new in {"runs[name]": "runs[n]", "    query,": '"search-users",', "vus=vus": "vus=n"}.items():
            loads.source = loads.source.replace(old, new)
        figures.source = figures.source.replace(', "sessions"', "")
        lab.run_range("queries = {")
        finding, evidence = export(lab, tmp_path)
        assert list(read_rates(evidence)) == ["1", "2"]
        assert all(f"search-users with {users}" in finding for users in ("1 user", "2 users"))
        assert "Seq Scan" in evidence
        assert "get-user" not in finding


@pytest.mark.before_release
@pytest.mark.skipif(sys.platform != "linux", reason="embedded servers have a CPU quota only on Linux")
@pytest.mark.usefixtures("lab_data")
def test_slow_first_query_gets_few_users_and_rounds_with_a_quota(tmp_path):
    with open_lab(1, tmp_path, sends_ids=True, **TINY | {"vus": 40, "duration_s": 0.5, "turns_s": 1.5}) as lab:
        lab.find("queries = {").source = f'queries = {{"slow": "{SLOW_SEARCH}"}}'
        for code in ("alone =", "metrics = [", "first = next("):  # saves time
            lab.notebook.cells.remove(lab.find(code))
        lab.run_range()
        finding, evidence = export(lab, tmp_path)
        assert "0.25 cores for each server" in finding
        assert "4 connections, for 8 virtual users" in evidence
        assert "duration_s" not in evidence
        lab.add("assert [block.vus for block in limited.blocks] == [8] * 6, limited.blocks")
