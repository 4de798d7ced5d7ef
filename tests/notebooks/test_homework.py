"""The document of `make homework`, and the export command that lab 2 and the manual print."""

import os
import re
import signal
import subprocess
from contextlib import nullcontext
from pathlib import Path

import nbformat
import psutil
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.hand_ins import render_hand_in, run_hand_in
from fixtures.homework import BIN, PROJECT, build_make_command, run_make, shares_homework, shares_variants
from fixtures.optional_programs import needs
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook

from labkit.cli import _lab_engine
from labkit.cli.jupyter_lab import populate_work_folder
from labkit.labs import lab_notebooks

EXECUTED_LABS = ("lab1.ipynb", "lab2.ipynb")

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


@pytest.mark.parametrize("papermill", [[], ["PAPERMILL=my-papermill -k mine"]])
def test_lab_2_gets_only_the_provider_and_the_duration(tmp_path, papermill):
    variables = ["PROVIDER=docker", "DURATION=7", "USERS=900", "VUS=30", "PROCESSES=2", *papermill]
    lines = run_make(tmp_path, "--dry-run", "homework", *variables).splitlines()
    jobs = [line for line in lines if " notebooks/labs/" in line]
    assert all(job.startswith("my-papermill -k mine notebooks/") == bool(papermill) for job in jobs)
    first, second = (dict(re.findall(r"-p (\w+) (\w+)", job)) for job in jobs)
    assert second == {"provider": "docker", "duration_s": "7"}
    assert first == second | {"users": "900", "vus": "30", "processes": "2"}


def test_notebook_report_takes_the_steps_of_homework_for_lab_1_alone(tmp_path):
    both, first = (run_make(tmp_path, "--dry-run", target, "VUS=7") for target in ("homework", "notebook-report"))
    steps = [line for line in both.splitlines() if "notebooks/labs/2_" not in line]
    expected = [line.replace(" build/lab2.ipynb", "").replace("homework.html", "lab1.html") for line in steps]
    assert first.splitlines() == expected


@pytest.mark.parametrize("variable", ["LAB_PARAMS", "COMMON_LAB_PARAMS"])
def test_options_in_a_list_of_parameters_reach_papermills_own_engine(tmp_path, variable):
    lines = run_make(tmp_path, "--dry-run", "notebook-report", f"{variable}=--execution-timeout 3").splitlines()
    (job,) = (line for line in lines if " notebooks/labs/" in line)
    assert re.search(r"/papermill notebooks/labs/.* --execution-timeout 3", job)


@shares_homework
def test_document_begins_with_both_findings(homework):
    page = render_hand_in(homework / "homework.html")
    sentences = [item.text.removeprefix(item.a.text) for item in page.ul("li")]
    assert len(sentences) == 2
    assert sentences == [section.strong.text for section in page("section")]
    assert page.h1.text == page.title.text == "PostgreSQL replication: labs 1 and 2"
    assert "step 6" in page.p.text


@shares_homework
def test_output_ends_with_both_findings_and_the_path(homework):
    output = (homework / "output.txt").read_text()
    first, second = (section.strong.parent.text for section in render_hand_in(homework / "homework.html")("section"))
    parts = (re.escape(" ".join(part.split())) for part in (first, second, str(homework / "homework.html")))
    assert re.search(f"Step 12.*{'.*'.join(parts)}$", " ".join(output.split())), output
    assert not re.search(r"Executing|cell/s|papermill|TCP|newer run", output), output


def write_lab(folder, number, last_cell):
    (labs := folder / "notebooks/labs").mkdir(parents=True, exist_ok=True)
    parameters = new_code_cell("vus = 1", metadata={"tags": ["parameters"]})
    cells = [new_markdown_cell(f"# Lab {number}"), parameters, last_cell]
    kernel = {"name": "python3", "display_name": "Python 3", "language": "python"}
    nbformat.write(new_notebook(cells=cells, metadata={"kernelspec": kernel}), labs / lab_notebooks.LABS[number - 1])


def write_lab_1(folder, code):
    """Write a lab 1 without servers, and return the variables with which make runs it."""
    write_lab(folder, 1, new_code_cell(code))
    return ["notebook-report", f"BIN={BIN}", "VUS=7"]


@pytest.mark.parametrize("variables", [[], ["COMMON_LAB_PARAMS=--no-progress-bar"]], ids=["labkit", "papermill"])
def test_invalid_run_fails_make_only_after_lab_2_and_the_report(tmp_path, variables):
    verdict = "import labkit\nraise labkit.RunInvalid('too many errors')"
    write_lab(tmp_path, 1, new_code_cell(verdict, metadata={"tags": ["instructions"]}))
    write_lab(tmp_path, 2, new_code_cell("print(6 * 7, 'rows')"))
    output = run_make(tmp_path, "homework", f"BIN={BIN}", *variables, exit_code=2)
    assert re.search(r"hand-in .*\nerror: build/lab1.ipynb: too many errors\n.*Error 1\n$", output), output
    text = render_hand_in(tmp_path / "build/homework.html").text
    assert "42 rows" in text
    assert "incomplete" not in text


def test_other_failure_of_papermills_own_engine_stops_make(tmp_path):
    write_lab(tmp_path, 1, new_code_cell("1 / 0", metadata={"tags": ["instructions"]}))
    write_lab(tmp_path, 2, new_code_cell("pass"))
    run_make(tmp_path, "homework", f"BIN={BIN}", "COMMON_LAB_PARAMS=--no-progress-bar", exit_code=2)
    assert [file.name for file in (tmp_path / "build").iterdir()] == ["lab1.ipynb"]


def test_failed_cell_is_shown_and_the_kernel_was_private(tmp_path, monkeypatch):
    (long_folder := tmp_path / ("x" * 100)).mkdir()
    monkeypatch.setenv("TMPDIR", str(long_folder))
    code = """import ipykernel, os
folder = os.path.dirname(ipykernel.get_connection_info(unpack=True)["ip"])
raise ValueError(f"got {vus!r} in {folder} with mode {os.stat(folder).st_mode & 0o777:o}")"""
    output = run_make(tmp_path, *write_lab_1(tmp_path, code), exit_code=2)
    assert not Path(re.search(r"ValueError: got 7 in (/\S+) with mode 700", output)[1]).exists()
    assert [file.name for file in (tmp_path / "build").iterdir()] == ["lab1.ipynb"]


def test_ctrl_c_ends_the_kernel_without_a_traceback(tmp_path):
    code = "import os, time\nos.write(2, b'%d\\n' % os.getpid())\ntime.sleep(60)"  # Under pytest, fd 2 is make's.
    command = build_make_command(*write_lab_1(tmp_path, code))
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True, process_group=0) as make:
        kernel = int(next(line for line in make.stderr if line.strip().isdigit()))
        os.killpg(make.pid, signal.SIGINT)
        output = make.stderr.read()
    assert make.returncode != 0
    assert "interrupted by Ctrl-C" in output
    assert "Traceback" not in output, output
    assert not psutil.pid_exists(kernel)


def test_kernel_uses_tcp_if_unix_sockets_do_not_work(tmp_path, monkeypatch):
    monkeypatch.setattr(_lab_engine, "create_socket_folder", lambda: nullcontext(tmp_path / "missing"))
    with _lab_engine.choose_transport() as settings:
        assert settings == {}


@shares_homework
def test_document_describes_the_set_up_without_a_password(homework):
    text = render_hand_in(homework / "homework.html").section.text
    assert "labkit_replication True True False" in " ".join(text.split())
    assert "host all,replication labkit_admin,labkit_app,labkit_replication samehost scram-sha-256" in text
    assert re.search(r"user=labkit_replication .*host=127\.0\.0\.1 .*application_name=pg2", text)
    assert all(path in text for path in ("/user/get/{id}", "/user/search"))
    assert not any("password=" in (homework / name).read_text() for name in EXECUTED_LABS)


@needs("chromium")
@pytest.mark.parametrize(
    "executions",
    [
        pytest.param(("homework_lab_1", "homework_lab_2"), marks=shares_homework),
        pytest.param(
            ("lab_1_in_docker", "asynchronous_lab_2"),
            marks=[needs("docker"), pytest.mark.before_release, shares_variants],
        ),
    ],
    ids=["homework", "variants"],
)
def test_pdf_has_at_most_11_pages(request, tmp_path, executions):
    notebooks = [request.getfixturevalue(name) / "out.ipynb" for name in executions]
    result = run_hand_in(*notebooks, "-o", tmp_path / "homework.pdf")
    assert result.exit_code == 0, result.output
    assert 2 <= len(re.findall(rb"/Type /Page\b", (tmp_path / "homework.pdf").read_bytes())) <= 11


@shares_homework
def test_printed_command_exports_the_students_copies(homework, tmp_path):
    populate_work_folder(tmp_path)
    copies = [tmp_path / "my_notebooks/labs" / name for name in lab_notebooks.LABS[:2]]
    (command,) = re.findall(r"(?m)^!labkit hand-in .*", nbformat.read(copies[1], as_version=4).cells[-1].source)
    assert command in (PROJECT / "docs/homework.md").read_text().splitlines()
    for name, copy in zip(EXECUTED_LABS, copies, strict=True):
        notebook = nbformat.read(homework / name, as_version=4)
        for cell in notebook.cells:
            if "answer" in cell.metadata.get("tags", []):
                cell.source = "Мой ответ."
        notebook.cells.append(new_code_cell(command))  # saved before it has run
        nbformat.write(notebook, copy)

    folder, environment = copies[1].parent, os.environ | {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", command[1:]], cwd=folder, env=environment, timeout=HANG_DEADLINE_S, check=True)
    page = render_hand_in(folder / "report/README.md")
    assert (len(page("h1")), page.text.count("Мой ответ.")) == (3, 4)
    assert not re.search("Hint|hand-in|Hand in", page.text)
    assert all((folder / "report" / image["src"]).is_file() for image in page("img"))
