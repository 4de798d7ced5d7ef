"""How notebooks handle their parameter cell, cells run out of order, and invalid or disturbed runs."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from fixtures.notebook_cells import Jupyter
from fixtures.synthetic_runs import Recipe, build

import labkit
from labkit._internal import paths
from labkit.course.runtime import headless
from labkit.errors import BadInput, RunError

SAMPLE = "422c93"
"""A failover with 10 writers."""
CHECK = "import labkit\np = labkit.lesson('11', globals()).p"
READS_RECORDED_RUN = "This lesson reads a recorded run, which has its own parameters.\n"


def test_misspelt_parameter_is_rejected_until_corrected(jupyter: Jupyter) -> None:
    output = jupyter("writer = 'mine'", "run_id = ''\nwritrs = 8\nmode = 'ANY1'", "1 +", CHECK)
    assert "2 problems" in output
    assert "'writrs'" in output
    assert "mean 'writers'" in output
    assert "there are: async, " in output
    corrected = "run_id = ''\nn_writers = 4\nwriters = 2 * n_writers\nmode = 'ANY 1'"
    assert jupyter(corrected, CHECK) == "This is the full version.\n"
    assert jupyter("print(p.writers)") == "8\n"
    assert "`title` is not" in jupyter("run_id = ''\ntitle = 'mine'", CHECK)
    compared = "labkit.sides_of(globals(), 'runs_a', 'runs_b')"
    assert "mean 'runs_b'" in jupyter("runs_a = runs_b = 'latest'", "# Parameters\nrun_b = 1", compared)


@pytest.mark.parametrize("line", ["writrs = 8\nprint(writrs)", "writrs = [8]", "writrs, seed = 8, 2", "WRITERS = 8"])
def test_near_miss_of_a_parameter_name_always_gets_a_suggestion(jupyter: Jupyter, line: str) -> None:
    assert "mean 'writers'" in jupyter(f"run_id = ''\n{line}", CHECK).lower().replace("`", "'")


def test_parameter_set_to_none_gets_the_notebook_default_or_else_the_experiment_default(jupyter: Jupyter) -> None:
    jupyter("run_id = ''\nwriters = 4", "# Parameters\nrun_id = None\nwriters = None\nmode = None", CHECK)
    assert jupyter("print(p == labkit.Failover.build({'writers': 4, 'seed': None}))") == "True\n"
    with pytest.raises(BadInput, match="unknown parameter 'writrs'"):
        labkit.Failover.build({"writrs": None})


def test_parameters_that_a_recorded_run_would_ignore_are_rejected(jupyter: Jupyter) -> None:
    with pytest.raises(BadInput, match=r"writers: 8 .*ignored.* 10"):
        labkit.Failover.build({"run_id": SAMPLE, "writers": 8})
    assert labkit.Failover.build({"run_id": SAMPLE, "writers": 10, "cluster": "job", "fail_if": "invalid"})
    assert labkit.Failover().replace(run_id=SAMPLE)
    first_lesson = CHECK.replace("'11'", "'00'")  # whose own default is 4 writers
    assert jupyter(f"run_id = {SAMPLE!r}\nwriters = 4", first_lesson) == READS_RECORDED_RUN
    cell = f"run_id = {SAMPLE!r}\nwriters = 5"
    assert jupyter(cell, CHECK).startswith(f"{READS_RECORDED_RUN}writers: 5 would be ignored")  # only a warning
    assert jupyter(f"# Parameters\nrun_id = {SAMPLE!r}", CHECK) == READS_RECORDED_RUN
    assert jupyter(f"# Parameters\nrun_id = {SAMPLE!r}\nwriters = None", CHECK) == READS_RECORDED_RUN
    assert "BadInput: writers: 8 would be ignored" in jupyter(f"# Parameters\nrun_id = {SAMPLE!r}\nwriters = 8", CHECK)


def test_interrupt_and_out_of_order_cells_get_a_short_message(jupyter: Jupyter) -> None:
    assert "parameter cell" in jupyter(CHECK)
    assert "cells above" in jupyter("labkit.verdicts(run)")
    assert "name 'mine' is not defined" in jupyter("mine")
    waiting = "from labkit.clusters.waiting import wait_until\nimport signal"
    output = jupyter(waiting, "wait_until(lambda: signal.raise_signal(signal.SIGINT), 5, 'Ctrl-C')")
    assert [line.split(":")[0] for line in output.splitlines()] == ["line 1", "KeyboardInterrupt"]


def test_collect_tabulates_notebooks_including_failed_ones(tmp_path: Path) -> None:
    out, notebook = tmp_path / "out", paths.notebooks_folder() / "15_your_own_queries.ipynb"
    wrong = build(tmp_path / "runs", Recipe(rounds=3, workloads=("get-user",), wrong=3))
    assert labkit.verdicts(wrong)
    with pytest.raises(RunError, match=r"is not valid: .*3 responses were wrong") as failed:
        headless.execute_lesson(notebook, {"run_id": wrong, "fail_if": "invalid"}, out / "a.ipynb")
    assert failed.value.exit_code == 1
    killed: dict[str, Any] = {"cells": [], "metadata": {"papermill": {"parameters": {"vus": 7}, "end_time": None}}}
    (out / "b.ipynb").write_text(json.dumps(killed))
    (out / "c.ipynb").write_text('{"cells": [')

    table = labkit.collect(out).set_index("notebook")
    row, figure = wrong.answer.rows[0], table.iloc[0]
    assert (figure["run"], figure["valid"], figure["unit"]) == (wrong.id, False, "requests/s")
    assert list(figure[["value", "before", "change_low", "change_high"]]) == [row.value, row.before, row.low, row.high]
    assert "3 responses were wrong" in figure["problem"]
    assert ("killed" in table.loc["b.ipynb", "problem"], table.loc["b.ipynb", "vus"]) == (True, 7)
    assert "cannot be read" in table.loc["c.ipynb", "problem"]


def test_collect_masks_passwords_and_renames_a_parameter_that_has_the_name_of_a_column(tmp_path: Path) -> None:
    given = {"password": 4711, "dsn": "postgresql://app:hunter2@db/x", "login": {"token": "hunter3"}, "passes": 3}
    papermill = {"parameters": given | {"label": "night"}, "end_time": None}
    (tmp_path / "a.ipynb").write_text(json.dumps({"cells": [], "metadata": {"papermill": papermill}}))
    table = labkit.collect(tmp_path)
    assert not re.search("4711|hunter", table.to_csv())
    assert table[["passes", "label_parameter"]].iloc[0].tolist() == [3, "night"]


def test_run_with_cpu_interference_fails_only_when_fail_if_is_set_to_disturbed() -> None:
    disturbed = labkit.open_run("5679e8")
    assert labkit.verdicts(disturbed, "invalid")
    assert labkit.verdicts(labkit.open_run(SAMPLE), "disturbed")
    with pytest.raises(RunError, match="was disturbed"):
        labkit.verdicts(disturbed, "disturbed")


def test_compare_lesson_defaults_to_the_newest_comparable_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    defaults = ({"runs_a": "previous", "runs_b": "latest"}, "runs_a", "runs_b")
    assert labkit.sides_of(*defaults)[1][0].path.is_relative_to(paths.sample_runs_folder())
    own = {build(paths.runs_folder(), Recipe(rounds=1, workloads=("get-user",), seed=seed)).id for seed in (1, 2)}
    shutil.copytree(labkit.open_run(SAMPLE).path, paths.runs_folder() / "failover" / "29990101T000000Z-000000")
    assert {run.id for (run,) in labkit.sides_of(*defaults)} == own
