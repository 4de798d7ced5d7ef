"""The grading scripts in docs/teaching.md work as documented."""

import ast
import os
import re
import subprocess
from pathlib import Path

import pytest
from fixtures.command_line import invoke

from labkit._internal import paths
from labkit.results.store import Run

SUDO = '#!/bin/sh\nshift 2\nexec "$@"\n'
LABKIT = '#!/bin/sh\ncat "$ANSWERS/$(basename "${LABKIT_DATA%/labkit}")"\n'


def documented(first: str) -> str:
    """Return the code block of docs/teaching.md that begins with the given line."""
    page = (paths.docs_folder() / "teaching.md").read_text(encoding="utf-8")
    found = re.search(rf"^```\w+\n({first}\n.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert found, first
    return found[1]


def graded(cell: str) -> object:
    """Run a cell and return the value of its last line, as nbgrader does."""
    *before, last = ast.parse(cell).body
    assert isinstance(last, ast.Expr)
    names: dict[str, object] = {}
    exec(compile(ast.Module(before, []), "cell", "exec"), names)
    return eval(compile(ast.Expression(last.value), "cell", "eval"), names)


def test_documented_grading_scripts_score_each_student(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Ann has solved the exercise, Bob has not, and Cem has no cluster."""
    (answers := tmp_path / "answers").mkdir()
    run = (
        "check",
        "predict-the-outage",
        "--run",
        str(max((paths.sample_runs_folder() / "failover").iterdir())),
        "--json",
    )
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "empty"))
    (answers / "bob").write_text(invoke(*run).stdout, encoding="utf-8")
    (answers / "cem").write_text(invoke("check", "survive-a-replica", "--json").stdout, encoding="utf-8")
    monkeypatch.setattr(Run, "parameters", property(lambda run: run.record.parameters | {"expect_outage_ms": 120}))
    (answers / "ann").write_text(invoke(*run).stdout, encoding="utf-8")

    for name, text in (("sudo", SUDO), ("labkit", LABKIT)):
        (tmp_path / name).write_text(text, encoding="utf-8")
        (tmp_path / name).chmod(0o755)
    (course := tmp_path / "course").mkdir()
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "ANSWERS": str(answers)}
    loop = documented("mkdir -p grades")
    subprocess.run(["bash", "-euc", loop], cwd=course, env=environment, check=True, timeout=30)

    cell = documented("import json, pathlib")
    for student, score in (("ann", 3), ("bob", 0)):
        (place := course / "autograded" / student / "ps1").mkdir(parents=True)
        monkeypatch.chdir(place)
        assert graded(cell) == score
    assert "Set the parameter `expect_outage_ms`" in capsys.readouterr().out
    (place := course / "autograded" / "cem" / "ps1").mkdir(parents=True)
    monkeypatch.chdir(place)
    with pytest.raises(RuntimeError, match="no cluster 'exercise'"):
        graded(cell)
