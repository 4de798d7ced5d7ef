"""Run the Python examples of the manual.

The `python` blocks of a page run in order as one program, in an empty folder and with an empty $LABKIT_DATA. A page
that defines test functions runs under pytest. test_manual_links.py checks that no example lacks its fence.
"""

import ast
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from fixtures import cheap_logins, manual_pages
from fixtures.clusters import data_in, folder_for_servers, in_memory
from installed import kit_programs

import labkit
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.system import processes

TIMEOUT_S = 600
pytestmark = pytest.mark.timeout(TIMEOUT_S + 120)

REPLACEMENTS = {
    "README.md": {"users=100_000": "users=2_000", "duration_s=8": "duration_s=1, think_s=0.5"},
    "python.md": {'mode="ANY 1"': 'mode="ANY 1", think_s=0.02'},
}
"""Page -> edits that make its examples cheaper. Their loads need not be long, or saturate the CPU."""

ASSERTIONS = {
    "python.md": """
assert len(objective) == len(run.table())
assert 0 <= objective["min"].min() < objective["max"].max() <= 1
assert changes.relative.sub(changes.after / changes.before - 1).abs().max() < 1e-9
counted = requests[requests.in_table & (requests.outcome == "ok")].groupby(["workload", "arm"], observed=True)
both = run.table().merge(counted.latency_ms.quantile(0.99).reset_index())
assert len(both) == len(objective) and abs(both.latency_ms - both.p99_ms).max() < 0.001
"""
}
"""Page -> code that runs after its examples, and checks their values."""

IN_PROCESS = ("failover.md", "reports.md", "run_format.md")
"""The pages whose examples do not depend on their process, and so need no new one."""

FAILOVER_STEPS = ("started", "servers are up", "is lost", "is chosen", "audit passed", "block 0 has ended", "complete")
OUTPUT = {"python.md": (r"\Afailover/\S+: No .*lost", ".*".join(FAILOVER_STEPS))}
"""Page -> patterns for the standard output and the standard error of its examples."""


def read_readme_stack_program() -> str:
    """Return the README's program that needs a Compose project."""
    blocks = manual_pages.read_code_blocks(manual_pages.ROOT / "README.md")
    (program,) = (code for _, code in blocks if "labkit.compose(" in code)
    return program


def read_examples(page: Path) -> list[str]:
    """Return the page's Python blocks, except those that other test files run."""
    if page.name == "own_stack.md":  # its examples need a Compose project: test_own_stack_programs.py
        return []
    if page.name == "api.md":  # its examples are fragments: test_api_page.py checks them against the signatures
        return []
    if page.name == "teaching.md":  # its one example needs nbgrader's folders
        return []
    kit_sections = ("The kit", "Find out why", "Build nodes by hand") if page.name == "python.md" else ()
    tested_elsewhere = [program for heading in kit_sections for program in kit_programs.read_programs(heading)]
    if page.name == "README.md":
        tested_elsewhere.append(read_readme_stack_program())
    blocks = manual_pages.read_code_blocks(page)
    if page.name == "homework.md":  # test_people_csv.py loads the CSV files
        tested_elsewhere += [code for _, code in blocks if "read_csv" in code]
    if page.name == "papermill.md":  # test_lab_jobs.py runs the sweep and its chart
        tested_elsewhere += [code for _, code in blocks if "sns.lineplot" in code]
    return [code for language, code in blocks if language == "python" and code not in tested_elsewhere]


@pytest.fixture
def empty_data_folder() -> Iterator[None]:
    """Point $LABKIT_DATA at an empty folder, and afterwards stop every server that was started there."""
    with folder_for_servers(in_memory()) as folder, data_in(folder):
        try:
            yield
            for name in EmbeddedProvider().list_cluster_names():
                labkit.down(name, purge=True)
        finally:
            processes.kill_processes_in_folder(folder)


def run_python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python in the folder, without the caller's attached servers and pytest options. Assert that it succeeds."""
    environment = {name: value for name, value in os.environ.items() if not re.match("PYTEST_|LABKIT_ATTACH", name)}
    ended = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment | {"MPLBACKEND": "Agg"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "Logging error" not in ended.stderr
    return ended


@pytest.mark.parametrize("page", list(filter(read_examples, manual_pages.PAGES)), ids=lambda page: page.stem)
@pytest.mark.usefixtures("empty_data_folder")
def test_python_examples_of_each_docs_page_run(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = "\n".join(read_examples(page))
    for old, new in REPLACEMENTS.get(page.name, {}).items():
        assert old in program
        program = program.replace(old, new)
    if page.name in IN_PROCESS:
        monkeypatch.chdir(tmp_path)
        exec(program, {})
        return
    if re.search(r"labkit\.(cluster|run)\(|postgres_cluster", program):
        program = cheap_logins.build_prelude() + program
    (tmp_path / "page_examples.py").write_text(program + ASSERTIONS.get(page.name, ""), encoding="utf-8")

    has_tests = re.search(r"(?m)^\s*(async )?def test_", program)
    if has_tests:  # importing the module also runs the code outside the tests
        run_python(tmp_path, "-m", "pytest", "page_examples.py")
    if not has_tests or "__main__" in program:
        ended = run_python(tmp_path, "page_examples.py")
        for pattern, text in zip(OUTPUT.get(page.name, ("", "")), (ended.stdout, ended.stderr), strict=True):
            assert re.search(pattern, text, re.DOTALL), text


@pytest.mark.parametrize("function", ["cluster", "up"])
@pytest.mark.usefixtures("empty_data_folder")
def test_commits_wait_for_the_disk_by_default(function):
    with labkit.cluster(replicas=0) if function == "cluster" else nullcontext(labkit.up(replicas=0)) as cluster:
        primary = cluster.primary()
        assert primary.settings(["fsync", "synchronous_commit"]) == {"fsync": "on", "synchronous_commit": "on"}
        primary.sql("CREATE TABLE commits (lsn pg_lsn)")
        for _ in range(20):
            primary.sql("INSERT INTO commits SELECT pg_current_wal_insert_lsn()")
            assert primary.sql("SELECT max(lsn) < pg_current_wal_flush_lsn() AS flushed FROM commits").flushed[0]


def list_calls(program: str) -> set[tuple[object, ...]]:
    """Return each call's function, number of positional arguments, and keywords."""
    calls = (node for node in ast.walk(ast.parse(program)) if isinstance(node, ast.Call))
    return {(ast.unparse(call.func), len(call.args), *(keyword.arg for keyword in call.keywords)) for call in calls}


def test_readme_stack_program_makes_the_calls_of_a_tested_program() -> None:
    """test_own_stack_programs.py runs the first program of docs/own_stack.md."""
    blocks = manual_pages.read_code_blocks(manual_pages.ROOT / "docs" / "own_stack.md")
    tested = next(code for language, code in blocks if language == "python")
    assert list_calls(read_readme_stack_program()) <= list_calls(tested) | {("input", 1), ("figure.savefig", 1)}
