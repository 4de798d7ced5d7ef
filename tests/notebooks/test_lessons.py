"""Behaviour shared by all lessons: parameter precedence, guesses, inconclusive runs and on-demand sections."""

from types import SimpleNamespace
from typing import Any

import IPython
import IPython.display
import nbformat
import pytest
from fixtures.command_line import invoke
from fixtures.notebook_cells import Jupyter

import labkit
from labkit._internal import paths
from labkit.course import outline
from labkit.course.runtime.lesson_spec import load_lesson
from labkit.errors import BadInput
from labkit.experiments import quick_preset
from labkit.experiments.catalogue import get_default_parameters
from labkit.results.schema.events import CommitVisibilityDelays
from labkit.results.store import RUN_MIME, RunStore

CLEAR, UNCLEAR = "bda1f1", "777bd0"
"""Samples of read-scaling: one shows that there is no gain, and the other is inconclusive."""
LESSONS_WITH_RUNS = [notebook for notebook in outline.LESSONS if load_lesson(notebook).experiment]


def cell(notebook: str = outline.LESSONS[1]) -> str:
    """Return the lesson's unedited parameter cell."""
    cells = nbformat.read(paths.notebooks_folder() / notebook, as_version=4).cells
    return next(each.source for each in cells if "parameters" in each.metadata.get("tags", [])) + "\n"


def cell_with_every_parameter(notebook: str) -> str:
    """Return a parameter cell to which a user has added every other parameter, with its default."""
    return "".join(f"{name} = {value!r}\n" for name, value in load_lesson(notebook).parameter_cell_values().items())


def start_lesson(jupyter: Jupyter, *cells: str, number: str = "01") -> Any:
    output = jupyter(*cells, f"import labkit\nlesson = None\nlesson = labkit.lesson('{number}', globals())")
    return IPython.get_ipython().user_ns["lesson"] or output


@pytest.fixture
def person(jupyter: Jupyter, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Simulate an interactive kernel, and return the list of displayed objects, including updates."""
    del jupyter  # makes the shell
    shown: list[Any] = []
    kernel = SimpleNamespace(get_parent=lambda: {"content": {"allow_stdin": True}})
    monkeypatch.setattr(IPython.get_ipython(), "kernel", kernel, raising=False)

    def display(thing, **_):
        shown.append(thing)
        return SimpleNamespace(update=display)

    monkeypatch.setattr(IPython.display, "display", display)
    return shown


@pytest.mark.quick
@pytest.mark.parametrize("notebook", LESSONS_WITH_RUNS)
def test_batch_run_of_a_lesson_uses_full_size_parameters_unless_quick_is_set(jupyter: Jupyter, notebook: str) -> None:
    lesson, number = load_lesson(notebook), notebook.partition("_")[0]
    full = start_lesson(jupyter, cell(notebook), number=number)
    assert full.p == lesson.parameter_class.build(lesson.defaults)
    assert not full.live
    short = start_lesson(jupyter, cell(notebook), "# Parameters\nquick = True\ncluster = 'mine'", number=number)
    assert short.p == lesson.parameter_class.build(
        {**lesson.defaults, **lesson.short_run_parameters(), "cluster": "mine"}
    )


@pytest.mark.parametrize("notebook", LESSONS_WITH_RUNS)
@pytest.mark.parametrize("who", [pytest.param("person", marks=pytest.mark.quick), "batch", "quick batch"])
def test_displayed_parameter_values_match_those_that_run(jupyter, request, notebook, who):
    if who == "person":
        request.getfixturevalue("person")
    cells = [cell(notebook), *["# Parameters\nquick = True"] * (who == "quick batch")]
    output = jupyter(*cells, f"import labkit\nlesson = labkit.lesson('{notebook[:2]}', globals())")
    variables = IPython.get_ipython().user_ns
    assert ("full version" if who == "batch" else "short version") in output
    shown = get_default_parameters(load_lesson(notebook).experiment) | variables
    for name, value in variables["lesson"].p.as_dict().items():
        assert shown[name] == value or f"{name} = {value!r}" in " ".join(output.split()), name


@pytest.mark.parametrize("notebook", LESSONS_WITH_RUNS)
@pytest.mark.parametrize("injected", ["cluster = 'mine'", "quick = True\nfail_if = 'invalid'", "provider = None"])
def test_papermill_parameter_has_the_same_effect_whether_or_not_the_cell_lists_it(jupyter, notebook, injected):
    short, long = (
        start_lesson(jupyter, source, f"# Parameters\n{injected}", number=notebook[:2]).p
        for source in (cell(notebook), cell_with_every_parameter(notebook))
    )
    assert short == long


def test_table_of_lesson_06_counts_the_stale_reads_of_the_recorded_events(jupyter):
    run = RunStore(paths.sample_runs_folder()).latest("streaming-replication")
    cells = nbformat.read(paths.notebooks_folder() / outline.LESSONS[6], as_version=4).cells
    *imports, expression = next(each.source for each in cells if each.id == "table").splitlines()
    IPython.get_ipython().user_ns["run"] = run
    jupyter("\n".join([*imports, f"table = {expression}"]))
    table = IPython.get_ipython().user_ns["table"].set_index(["level", "node"])
    events = run._events_of(CommitVisibilityDelays)
    assert table["stale_reads"].to_dict() == {
        (event.level, event.node): sum(missed > 0 for missed in event.missed_ms) for event in events
    }
    assert table["stale_reads"].any()


def test_batch_run_of_a_lesson_uses_the_quick_flag_from_its_parameter_cell(jupyter):
    assert start_lesson(jupyter, cell().replace("quick = None", "quick = True")).p.users == 20_000


@pytest.mark.usefixtures("person")
def test_interactive_lesson_falls_back_to_the_sample_run_without_docker(jupyter, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    run = start_lesson(jupyter, cell(outline.LESSONS[2]) + "provider = 'docker'", number="02").run()
    assert run.path.is_relative_to(paths.sample_runs_folder())
    assert "Docker" in capsys.readouterr().out


def test_batch_run_uses_edited_values_and_papermill_overrides_them(jupyter: Jupyter) -> None:
    p = start_lesson(jupyter, cell() + "connections = 8\nrounds = 5", "# Parameters\nrounds = 4\nvus = 200").p
    assert (p.connections, p.rounds, p.vus, p.users) == (8, 4, 200, 1_000_000)


@pytest.mark.usefixtures("person")
def test_parameter_edited_in_a_notebook_applies_until_its_assignment_is_removed(jupyter: Jupyter) -> None:
    lesson = start_lesson(jupyter, cell() + "users = 5000")
    assert lesson.live
    assert (lesson.p.users, lesson.p.vus, lesson.p.duration_s) == (5000, 200, 8)
    assert start_lesson(jupyter, cell()).p.users == 20_000
    for edited, vus in ((cell() + "quick = False", 1000), (cell() + "quick = False\nvus = 200", 200)):
        p = start_lesson(jupyter, edited).p
        assert (p.users, p.vus, p.duration_s) == (1_000_000, vus, 18)
    assert not start_lesson(jupyter, cell() + f"run_id = '{CLEAR}'").live


def test_hidden_parameters_are_validated_and_all_problems_reported_together(jupyter: Jupyter) -> None:
    output = start_lesson(jupyter, cell() + "quick = 'soon'\nrounds = 0\nwarmup = 1")
    assert "3 problems" in output
    assert "mean 'warmup_s'" in output
    assert "no lesson '99'" in start_lesson(jupyter, cell(), number="99")


def test_quick_preset_fills_in_unset_parameters_outside_notebooks() -> None:
    p = labkit.ReadScaling.build(
        quick_preset.apply_preset(labkit.ReadScaling, {"quick": "true", "users": 7000, "rate": 100})
    )
    assert (p.users, p.rounds, p.vus) == (7000, int(quick_preset.load_preset(labkit.ReadScaling)["rounds"]), 0)
    assert labkit.run("read-scaling", quick=True, run_id=CLEAR).id.endswith(CLEAR)
    assert "quick: 'soon'" in invoke("run", "failover", "-p", "quick=soon").output
    with pytest.raises(BadInput, match="2 problems"):
        labkit.run("failover", quick=3, writers=0)


def test_student_guesses_are_checked_against_the_run_even_if_entered_afterwards(
    jupyter: Jupyter, person: list[Any]
) -> None:
    lesson = start_lesson(jupyter, cell() + f"run_id = '{CLEAR}'")
    times, where, idle = (row.children[0] for row in lesson.guess().children[2::2])
    times.value, idle.value = "2", "<b>none</b>"
    lesson.answers(run := lesson.run())
    factor = 1 + run.answer.rows[0].change
    assert f"You guessed 2 times. The result was {factor:.2g} times." in person[-1]["text/plain"]
    assert "&lt;b&gt;none" in person[-1]["text/html"]
    assert "Right." not in person[-1]["text/plain"]
    where.value = "waiting for a connection"
    assert "Right." in person[-1]["text/plain"]
    assert start_lesson(jupyter, cell()).guess().children[2].children[0].value == "2"


@pytest.mark.before_release
def test_inconclusive_run_is_explained_and_shown_beside_the_sample_run(jupyter: Jupyter, person: list[Any]) -> None:
    lesson = start_lesson(jupyter, cell() + f"run_id = '{UNCLEAR}'")
    run = lesson.run()
    first, *rest = (each.data for each in lesson.picture(run).to_cell_outputs())
    assert first[RUN_MIME]["id"] == run.id
    assert sum("image/png" in each for each in rest) == 4  # throughput and latency, of both runs
    assert "inconclusive" in first["text/html"]
    lesson.answers(run)
    assert ["The recorded run" in item for item in person[-1]["text/html"].split("<li")[1:]] == [True, False, False]
    assert sum("image/png" in each.data for each in lesson.picture(labkit.open_run(CLEAR)).to_cell_outputs()) == 2


@pytest.mark.before_release
def test_collapsed_lesson_section_is_computed_only_when_it_is_opened(jupyter: Jupyter, person: list[Any]) -> None:
    lesson = start_lesson(jupyter, cell(outline.LESSONS[2]) + "run_id = 'latest'", number="02")
    jupyter("run = labkit.open_run('33c641')")
    lesson.more()
    _, _, buttons, *places = person[-1].children
    assert not any(place.outputs for place in places)
    button = next(each for each in buttons.children if each.description == "What was the limit?")
    button.value = True
    (opened,) = [place for place in places if place.outputs]
    assert {output["output_type"] for output in opened.outputs} == {"display_data"}
    assert sum("<table" in output["data"].get("text/html", "") for output in opened.outputs) >= 3


@pytest.mark.parametrize("notebook", LESSONS_WITH_RUNS)
def test_sample_run_of_each_lesson_answers_the_first_quiz_question(notebook: str) -> None:
    lesson, samples = load_lesson(notebook), RunStore(paths.sample_runs_folder())
    name = [name for name in samples.ids(lesson.experiment) if lesson.sample in name][-1]
    first = lesson.questions[0]
    seen = first.compute_answer(labkit.open_run(samples.root / name))
    assert seen.value in first.choices if first.choices else isinstance(seen.value, int | float)
