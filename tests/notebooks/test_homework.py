"""The document of `make homework`, and the export command that lab 2 and the manual print."""

import os
import re
import subprocess

import nbformat
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.hand_ins import render_hand_in, run_hand_in
from fixtures.homework import BIN, PROJECT, run_make, shares_homework, shares_variants
from fixtures.optional_programs import needs

from labkit.cli.jupyter_lab import populate_work_folder
from labkit.course import outline

EXECUTED_LABS = ("lab1.ipynb", "lab2.ipynb")

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


def test_lab_2_gets_only_the_provider_and_the_duration(tmp_path):
    variables = ["PROVIDER=docker", "DURATION=7", "USERS=900", "VUS=30", "PROCESSES=2"]
    lines = run_make(tmp_path, "--dry-run", "homework", *variables).splitlines()
    first, second = (dict(re.findall(r"-p (\w+) (\w+)", line)) for line in lines if "/papermill " in line)
    assert second == {"provider": "docker", "duration_s": "7"}
    assert first == second | {"users": "900", "vus": "30", "processes": "2"}


@pytest.mark.quick
@shares_homework
def test_document_begins_with_both_findings(homework):
    page = render_hand_in(homework / "homework.html")
    sentences = [item.text.removeprefix(item.a.text) for item in page.ul("li")]
    assert len(sentences) == 2
    assert sentences == [section.strong.text for section in page("section")]


@pytest.mark.quick
@shares_homework
def test_document_describes_the_set_up_without_a_password(homework):
    text = render_hand_in(homework / "homework.html").section.text
    assert "labkit_replication True True False" in " ".join(text.split())
    assert "host replication labkit_replication samehost scram-sha-256" in text
    assert re.search(r"user=labkit_replication .*host=127\.0\.0\.1 .*application_name=pg2", text)
    assert all(path in text for path in ("/user/get/{id}", "/user/search"))
    assert not any("password=" in (homework / name).read_text() for name in EXECUTED_LABS)


@needs("chromium")
@pytest.mark.parametrize(
    "executions",
    [
        pytest.param(("homework_lab_1", "homework_lab_2"), marks=[pytest.mark.before_release, shares_homework]),
        pytest.param(("lab_1_in_docker", "asynchronous_lab_2"), marks=[needs("docker"), shares_variants]),
    ],
    ids=["homework", "variants"],
)
def test_pdf_has_at_most_16_pages(request, tmp_path, executions):
    notebooks = [request.getfixturevalue(name) / "out.ipynb" for name in executions]
    result = run_hand_in(*notebooks, "-o", tmp_path / "homework.pdf")
    assert result.exit_code == 0, result.output
    assert 2 <= len(re.findall(rb"/Type /Page\b", (tmp_path / "homework.pdf").read_bytes())) <= 16


@pytest.mark.quick
@shares_homework
def test_printed_command_exports_the_students_copies(homework, tmp_path):
    populate_work_folder(tmp_path)
    copies = [tmp_path / "my_notebooks/labs" / name for name in outline.LABS[:2]]
    (command,) = re.findall(r"(?m)^!labkit hand-in .*", nbformat.read(copies[1], as_version=4).cells[-1].source)
    assert command in (PROJECT / "docs/homework.md").read_text().splitlines()
    for name, copy in zip(EXECUTED_LABS, copies, strict=True):
        notebook = nbformat.read(homework / name, as_version=4)
        for cell in notebook.cells:
            if "answer" in cell.metadata.get("tags", []):
                cell.source = "Мой ответ."
        notebook.cells.append(nbformat.v4.new_code_cell(command))  # saved before it has run
        nbformat.write(notebook, copy)

    folder, environment = copies[1].parent, os.environ | {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", command[1:]], cwd=folder, env=environment, timeout=HANG_DEADLINE_S, check=True)
    page = render_hand_in(folder / "report/README.md")
    assert (len(page("h1")), page.text.count("Мой ответ.")) == (2, 4)
    assert not re.search("Hint|hand-in|Hand in", page.text)
    assert all((folder / "report" / image["src"]).is_file() for image in page("img"))
