"""Which runs fail a lab or a lesson, in a batch job and in JupyterLab. The kernels are simulated."""

from types import SimpleNamespace

import IPython
import pytest
from fixtures.synthetic_runs import Recipe, build

import labkit
from labkit.course.runtime.lesson_session import LessonSession
from labkit.kit.measuring import notebook_runs
from labkit.labs.lab_job import LabJob
from labkit.labs.lab_parameters import LAB_PARAMETERS
from labkit.results.schema.interleaved_time_slices import InterleavedResult


@pytest.fixture
def connect_kernel(jupyter, monkeypatch):
    """Return a function that makes this process a kernel of JupyterLab or of papermill."""
    del jupyter  # makes the shell

    def connect(*, is_interactive):
        kernel = SimpleNamespace(get_parent=lambda: {"content": {"allow_stdin": is_interactive}})
        monkeypatch.setattr(IPython.get_ipython(), "kernel", kernel, raising=False)

    return connect


@pytest.fixture
def invalid_run(tmp_path):
    return build(tmp_path, Recipe(rounds=1, workloads=("get-user",), wrong=3))


@pytest.mark.parametrize(
    ("number", "values", "in_job", "in_jupyterlab"),
    [
        *((number, {}, "invalid", "never") for number in LAB_PARAMETERS),
        (1, {"fail_if": None}, "invalid", "never"),
        (1, {"fail_if": "never"}, "never", "never"),
        (1, {"fail_if": "disturbed"}, "disturbed", "disturbed"),
        (4, {"allow_overload": True}, "never", "never"),
        (4, {"allow_overload": True, "fail_if": "invalid"}, "invalid", "invalid"),
    ],
)
def test_lab_fails_on_an_invalid_run_by_default_only_in_a_job(connect_kernel, number, values, in_job, in_jupyterlab):
    parameters = LAB_PARAMETERS[number].check_variables(dict(values))
    for is_interactive, expected in ((False, in_job), (True, in_jupyterlab)):
        connect_kernel(is_interactive=is_interactive)
        assert parameters.choose_fail_if() == expected


def test_load_with_the_quota_of_lab_1_does_not_fail_the_job(invalid_run, monkeypatch):
    monkeypatch.setattr(notebook_runs, "_FINISHED", [])
    parameters = LAB_PARAMETERS[1].check_variables({"fail_if": "invalid"})
    with_quota, with_other_limit = (
        LabJob(("embedded", "none"), parameters, {"quota_cpus": cpus}) for cpus in (0.25, 0.1)
    )
    invalid_run.update(interleaved=[InterleavedResult(workload="get-user", node_cpus=0.25, skipped="too slow")])
    notebook_runs.add_finished_run(invalid_run)
    with_quota.finish()
    with pytest.raises(labkit.RunInvalid):
        with_other_limit.finish()


@pytest.mark.parametrize("number", ["01", "16"])
def test_lesson_fails_on_an_invalid_run_by_default_only_in_a_job(connect_kernel, invalid_run, monkeypatch, number):
    def run_lesson(cell, *, is_interactive):
        connect_kernel(is_interactive=is_interactive)
        variables = {"In": [cell], "run": invalid_run}
        exec(cell, variables)
        lesson = labkit.lesson(number, variables)
        if number == "16":
            lesson.picture([invalid_run], [invalid_run])
        lesson.more()

    monkeypatch.setattr(LessonSession, "_show_extra_sections", lambda _: None)
    run_lesson("quick = None", is_interactive=True)
    run_lesson("quick = None\nfail_if = 'never'", is_interactive=False)
    with pytest.raises(labkit.RunInvalid, match="3 responses were wrong"):
        run_lesson("quick = None", is_interactive=False)
