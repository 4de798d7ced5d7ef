"""The object that `labkit.lesson()` returns, with the code that reads its parameters and displays its run.

The extra tables and figures of `lesson.more()` are cells from a Markdown file that are executed on request.
"""

import ast
import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from labkit._internal import notebook_context, notices, paths, progress
from labkit.analysis import run_answers, run_display
from labkit.analysis.formatting import describe_validity_problems
from labkit.analysis.frames.host_cpu import was_disturbed_by_programs
from labkit.analysis.html_charts import Chart, with_style_sheet
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output, display_outputs
from labkit.analysis.report.template import CellExecutor, NotebookCell, read_template_cells
from labkit.analysis.summaries.html import (
    add_no_break_spaces,
    build_summary_output,
    render_inline_code,
    render_settings,
    render_warnings,
)
from labkit.course import outline
from labkit.course.runtime import guesses
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question, load_lesson
from labkit.course.runtime.widget_card import build_widget_container
from labkit.errors import LabkitError, ProviderUnavailable
from labkit.experiments import quick_preset, run_by_name
from labkit.kit.parameters import notebook_parameters, sensitive_parameters
from labkit.kit.parameters.base import Parameters
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.store import Run, RunStore, read_run

_RECORDED_RUN_NOTICE = "This lesson reads a recorded run, which has its own parameters."
# The tags of the warnings that report noise on the machine during a run, such as other programs using the CPU.
_NOISE_TAGS = ("shared CPU", "CPU quota")
_NOT_MEASURED = MeasuredAnswer(None, "The run did not measure this quantity with these parameters.")
_GUESSES: dict[str, dict[int, str]] = {}
"""Guesses by notebook and question number. They are global so that they survive rerunning the lesson's cell."""

_REPORT_ONLY_SECTIONS = ("About this experiment", "The run", "Parameters")
"""Headings of report sections that repeat the lesson's text. A lesson omits them unless they have a table or plot."""
_SETUP_SECTIONS = ("What you need", *_REPORT_ONLY_SECTIONS)
"""Report sections about preparing the run. `lesson.more()` lists them last, since the run has finished by then."""
_SUMMARY_SECTION = "What we learned"
_PLACEHOLDER = {"output_type": "display_data", "data": {"text/plain": "computing from the run …"}, "metadata": {}}


def iter_cell_outputs(cells: Sequence[NotebookCell], executor: CellExecutor) -> Iterator[dict[str, Any]]:
    """Execute the cells and yield each output, Markdown included, as soon as it is ready. Cell errors propagate."""
    for cell in cells:
        executor.execute(cell)
        for output in cell.get("outputs", [{"data": {"text/markdown": cell["source"]}}]):
            data = output.get("data") or {"text/plain": output["text"]}
            yield {"output_type": "display_data", "data": data, "metadata": output.get("metadata", {})}


def build_sections_widget(cells: Sequence[NotebookCell], variables: Mapping[str, Any], note: str = "") -> Any:
    """Build a widget with one button per heading, which expands or collapses that section."""
    import ipywidgets

    executor = CellExecutor(variables=variables)

    def build_collapsible_section(heading: str, section_cells: Sequence[NotebookCell]) -> tuple[Any, Any]:
        button = ipywidgets.ToggleButton(description=heading.replace("`", ""))
        area = ipywidgets.Output(layout={"display": "none"})

        def toggle_section(change: Any) -> None:
            area.layout.display = None if change.new else "none"
            if not area.outputs:
                area.outputs = (_PLACEHOLDER,)
                prerequisites = _find_prerequisite_statements(cells, section_cells)
                area.outputs = tuple(_execute_section(prerequisites, section_cells, executor))

        button.observe(toggle_section, "value")
        return button, area

    offered = sorted(_split_sections(cells).items(), key=lambda item: item[0] in _SETUP_SECTIONS)
    widgets = [
        build_collapsible_section(heading, section_cells)
        for heading, section_cells in offered
        if _should_offer_section(heading, section_cells)
    ]
    buttons = ipywidgets.HBox([button for button, _ in widgets], layout={"flex_flow": "row wrap"})
    offer = ipywidgets.HTML(f"<b>More</b> tables and figures, if you want them. {render_inline_code(note)}")
    fallback = "More tables and figures open here in JupyterLab. `run.report()` writes a page with all of them."
    return build_widget_container([offer, buttons, *(area for _, area in widgets)], fallback)


def _execute_section(
    before: Sequence[NotebookCell], section: Sequence[NotebookCell], executor: CellExecutor
) -> list[dict[str, Any]]:
    """Execute the cells in `before` and then those in `section`, and return the outputs of `section`.

    An exception is returned as an output, because one that is raised in a widget's callback appears only in a log.
    """
    outputs: list[dict[str, Any]] = []
    try:
        for cell in before:
            executor.execute(cell)
        outputs += iter_cell_outputs(section, executor)
    except Exception as error:
        message = {"output_type": "stream", "name": "stderr", "text": f"{error}\n"}
        outputs.append(message if isinstance(error, LabkitError) or not executor.failed else executor.failed)
    return outputs


def _split_sections(cells: Sequence[NotebookCell]) -> dict[str, list[NotebookCell]]:
    """Group the cells by heading. Cells before the first heading have the key ""."""
    sections: dict[str, list[NotebookCell]] = {}
    heading = ""
    for cell in cells:
        if cell["cell_type"] == "markdown" and cell["source"].startswith("## "):
            heading = cell["source"].partition("\n")[0].removeprefix("## ")
        sections.setdefault(heading, []).append(cell)
    return sections


def _should_offer_section(heading: str, section: Sequence[NotebookCell]) -> bool:
    has_code = any(cell["cell_type"] == "code" for cell in section)
    return bool(heading) and heading != _SUMMARY_SECTION and (has_code or heading not in _REPORT_ONLY_SECTIONS)


def _find_prerequisite_statements(cells: Sequence[NotebookCell], section: Sequence[NotebookCell]) -> list[NotebookCell]:
    """Return the imports in the cells before a section, and the assignments on which the section depends."""
    wanted, statements = _collect_used_names(section), []
    for cell in reversed([cell for cell in cells[: cells.index(section[0])] if cell["cell_type"] == "code"]):
        for statement in reversed(ast.parse(cell["source"]).body):
            nodes = list(ast.walk(statement))
            assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
            if assigned & wanted or isinstance(statement, ast.Import | ast.ImportFrom):
                statements.append(cell | {"source": ast.unparse(statement)})
                wanted |= _collect_used_names(statements[-1:])
    return statements[::-1]


def _collect_used_names(cells: Sequence[NotebookCell]) -> set[str]:
    trees = (ast.parse(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    return {node.id for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Name)}


class LessonSession:
    """An open lesson, whose methods the notebook's cells call in order. `p` holds the validated parameters."""

    def __init__(self, notebook: str, namespace: Mapping[str, Any]) -> None:
        self._notebook, self._namespace, self._lesson = notebook, namespace, load_lesson(notebook)
        self._guesses = _GUESSES.setdefault(notebook, {})
        self._displayed_answers: tuple[Any, list[tuple[MeasuredAnswer, MeasuredAnswer | None]]] | None = None
        self._run: Run | None = None
        self._compared_runs: list[Run] = []
        self._note = ""
        self.p: Any = read_parameters(self._lesson, namespace) if self._lesson.experiment else None

    @property
    def live(self) -> bool:
        """Whether a person is running the lesson on live servers. False under papermill, or if `run_id` is set."""
        return notebook_context.is_interactive_notebook() and not getattr(self.p, "run_id", "")

    def show(self, *objects: object) -> None:
        """Display objects in the cell's output. Use it inside an `if` or a loop, where Jupyter would not show them."""
        from IPython.display import display

        display(*objects)

    def guess(self) -> object:
        """Show the three questions, with input fields for guesses if the notebook is interactive."""
        if not notebook_context.is_interactive_notebook():
            return guesses.QuestionList(self._lesson.questions)
        return guesses.build_guess_widget(self._lesson.questions, self._guesses, self._refresh_answers)

    def run(self) -> Run:
        """Run the experiment, or open the run that `run_id` names.

        If a required program is missing, an interactive notebook falls back to the sample run.
        """
        try:
            run = run_by_name.run(self.p)
        except ProviderUnavailable as error:
            if not self.live or (sample := self._sample_run) is None:
                raise
            notices.print_notice(
                f"{error}\n\nSo this lesson continues with a sample run, {sample.id}.", in_hand_in=True
            )
            run = sample
        if self.live:
            with progress.show_step_in_notebook("reading the recorded run", about_s=2):
                run_display.build_mime_bundle(run)
        return run

    def picture(self, *subject: Any) -> object:
        """Show the run's chart. If the run is inconclusive, an interactive notebook adds the sample run's chart."""
        if not self._lesson.experiment:
            assert self._lesson.build_chart is not None
            self._compared_runs = [run for group in subject for run in group]
            return self._lesson.build_chart(*subject)
        (run,) = subject
        self._run, self._note, mime_bundle = run, "", run._repr_mimebundle_()
        if "text/html" not in mime_bundle:  # the run has no summary
            return run
        answer = self._find_answer(self._lesson.questions[0], run)
        if answer.value is None and (sample := self._choose_sample_run(run)):
            change = f'set `run_id = "{sample.id.rpartition("-")[2]}"` in the parameters'
            self._note = f"These sections show your inconclusive run. To see the recorded run instead, {change}."
            short = self.live and self._namespace.get("quick") is not False
            sample_chart = _SampleRunChart(sample, self._build_chart(sample), answer.explanation, is_short=short)
            return RunDisplay(run, self._build_chart(run), mime_bundle, sample_chart)
        return RunDisplay(run, self._build_chart(run), mime_bundle)

    def answers(self, *subject: Any) -> object:
        """Show the run's answer to each question beside the guess. A later guess updates the display."""
        answers = []
        for question in self._lesson.questions:
            answer = self._find_answer(question, *subject)
            sample = self._choose_sample_run(subject[0]) if answer.value is None and self._lesson.experiment else None
            answers.append((answer, self._find_answer(question, sample) if sample else None))
        if not notebook_context.is_interactive_notebook():
            return self._build_guess_results(answers)
        from IPython.display import display

        handle = display(self._build_guess_results(answers).to_cell_output().data, raw=True, display_id=True)
        self._displayed_answers = handle, answers
        return None

    def more(self) -> None:
        """Show the lesson's extra tables and figures: behind buttons in an interactive notebook, otherwise all at once.

        Raises RunError if a run meets the parameter `fail_if`, which in a papermill job is "invalid" unless it is set.
        """
        # Skip the extra sections when the site is built, because `headless.execute_lesson` appends them itself.
        if not notebook_context.is_executing_report():
            self._show_extra_sections()
        parameters = self.p or Parameters.build({"fail_if": self._namespace.get("fail_if")})
        if (fail_if := parameters.choose_fail_if()) != "never":
            for run in self._list_shown_runs():
                run_answers.verdicts(run, fail_if)

    def _list_shown_runs(self) -> list[Run]:
        """Return the lesson's run, or the runs that a lesson without an experiment compares."""
        run = self._namespace.get("run", self._run)
        return [run] if self._lesson.experiment and isinstance(run, Run) else self._compared_runs

    def _show_extra_sections(self) -> None:
        from IPython.display import display

        cells, variables = (
            read_template_cells(outline.find_extra_sections_template(self._notebook)),
            dict(self._namespace),
        )
        if notebook_context.is_interactive_notebook():
            self.show(build_sections_widget(cells, variables, self._note))
            return
        for output in iter_cell_outputs(cells, CellExecutor(variables=variables, as_images=True)):
            display(output["data"], metadata=output["metadata"], raw=True)

    def _build_chart(self, run: Run) -> Chart | None:
        if self._lesson.build_chart is not None and not run.answer.problems:
            # Fall back to the experiment's own chart if the run lacks the configuration that the lesson plots.
            with contextlib.suppress(LookupError, StopIteration):
                return self._lesson.build_chart(run)
        return run_answers.build_answer_chart(run)

    def _find_answer(self, question: Question, *subject: Any) -> MeasuredAnswer:
        try:
            if self._lesson.experiment and (problems := subject[0].answer.problems):
                return MeasuredAnswer(None, f"The run is not valid: {problems[0]}.")
            return question.compute_answer(*subject)
        except LookupError, StopIteration:  # the run did not measure the configuration that the question is about
            return _NOT_MEASURED
        except LabkitError as error:
            return MeasuredAnswer(None, f"{error.reason[:1].upper()}{error.reason[1:]}.")

    def _choose_sample_run(self, run: Run) -> Run | None:
        """Return the sample run to show if `run` is inconclusive.

        Return None if the notebook is not interactive, or if `run` is itself that sample run.
        """
        sample = self._sample_run if notebook_context.is_interactive_notebook() else None
        return sample if sample is not None and sample.id != run.id else None

    @functools.cached_property
    def _sample_run(self) -> Run | None:
        store = RunStore(paths.sample_runs_folder())
        names = [name for name in store.ids(self._lesson.experiment) if self._lesson.sample in name]
        return read_run(store.root / names[-1]) if names else None

    def _build_guess_results(self, answers: list[tuple[MeasuredAnswer, MeasuredAnswer | None]]) -> guesses.GuessResults:
        results = []
        for number, (question, pair) in enumerate(zip(self._lesson.questions, answers, strict=True), start=1):
            expected = getattr(self.p, question.parameter) if question.parameter else None
            guess = self._guesses.get(number, "").strip() or (str(expected) if expected else "")
            results.append(guesses.GuessResult(question, guess, *pair))
        return guesses.GuessResults(results)

    def _refresh_answers(self) -> None:
        """Update the displayed answers with the current guesses.

        This is needed after Run All: a guess that is typed while cells are running reaches the kernel only after the
        answers have been displayed.
        """
        if self._displayed_answers is not None:
            handle, answers = self._displayed_answers
            handle.update(self._build_guess_results(answers).to_cell_output().data, raw=True)


def read_parameters(lesson: Lesson, namespace: Mapping[str, Any]) -> ServerParameters:
    """Validate the notebook's parameters, and print the values that differ from those in its parameter cell.

    An unedited line of the parameter cell counts as a default, not as the user's choice. For example, `rate` and `vus`
    exclude each other, yet a user may set `rate` without deleting the line for `vus`. Raises BadInput with all
    problems.
    """
    parameter_class = lesson.parameter_class
    given = notebook_parameters.read_parameters(namespace, ["quick", *(row["name"] for row in parameter_class.table())])
    values = {name: value for name, value in given.values.items() if name not in given.stale}
    sensitive_parameters.reject_caller_only_parameters(values, "a notebook's parameters")
    recorded = bool(values.get("run_id") or values.get("resume"))
    interactive = notebook_context.is_interactive_notebook() and not given.injected and not recorded
    cell = lesson.parameter_cell_values()
    unchanged = {name for name, value in cell.items() if values.get(name) == value} - given.injected
    values = {name: value for name, value in values.items() if name not in unchanged}
    if values.get("quick") is None:
        values["quick"] = interactive
    requested = quick_preset.apply_preset(parameter_class, values, lesson.short_run_parameters())
    defaults = {**lesson.defaults, **(lesson.interactive_defaults if interactive else {})}
    validated = parameter_class.model_validate(
        defaults | {name: value for name, value in requested.items() if value is not None or name not in defaults},
        context=given.injected,
    )
    validated.warn_about_ignored_edits(values.keys(), given.injected)
    if not notebook_context.is_executing_report():
        notices.print_notice(
            _RECORDED_RUN_NOTICE if recorded else _describe_short_or_full_version(validated, values["quick"], given),
            in_hand_in=True,
        )
    return validated


def _describe_short_or_full_version(
    parameters: ServerParameters, is_short: object, given: notebook_parameters.NotebookParameterValues
) -> str:
    """Return a sentence that says whether the short or the full version of the lesson will run.

    The sentence lists each parameter whose effective value differs from the value in the notebook or, if the notebook
    does not set it, from the experiment's default.
    """
    values = parameters.as_dict()
    expected = {row["name"]: row["default"] for row in parameters.table()}
    expected |= {name: value for name, value in given.values.items() if name not in given.stale}
    lines = [name for name in values if name not in given.injected and expected[name] != values[name]]
    version = "short" if quick_preset.parse_quick_switch(is_short) else "full"
    listed = ", ".join(f"{name} = {values[name]!r}" for name in lines)
    return f"This is the {version} version{f', with {listed}' if listed else ''}."


@dataclass(frozen=True)
class _SampleRunChart:
    """A sample run and its chart, shown after an inconclusive run.

    `reason` explains why the student's run is inconclusive. `is_short` is true if that run was the short version.
    """

    run: Run
    chart: Chart | None
    reason: str
    is_short: bool


@dataclass(frozen=True)
class RunDisplay:
    """A run's summary and chart, as displayed in a lesson.

    `mime_bundle` is saved with the cell's output, so that reports and `labkit.collect` can identify the run.
    """

    run: Run
    chart: Chart | None
    mime_bundle: Mapping[str, Any]
    sample: _SampleRunChart | None = None

    def to_cell_outputs(self) -> list[CellOutput]:
        """Return the text and images that a notebook shows."""
        outputs = [
            *(self.chart.to_cell_outputs() if self.chart else ()),
            build_html_output(tag("em", self.run._caption)),
        ]
        if self.sample is None:
            first, rest = build_summary_output(self.run.answer), outputs
        else:
            first, rest = self._explain_inconclusive(self.sample), [*outputs, *_build_sample_run_outputs(self.sample)]
        return [CellOutput({**self.mime_bundle, **first.data}), *rest]

    def _ipython_display_(self) -> None:
        display_outputs(self.to_cell_outputs())

    def _repr_mimebundle_(self, **_: Any) -> dict[str, Any]:
        """Return the summary and chart as styled HTML, for the static website."""
        answer = self.run.answer
        html = tag(
            "div.lk.lk-answer",
            [tag("p.invalid", render_inline_code(problem)) for problem in describe_validity_problems(answer.problems)],
            tag("p.says", tag("strong", add_no_break_spaces(answer.says)), " ", add_no_break_spaces(answer.adds)),
            render_warnings(answer),
            self.chart.html() if self.chart else "",
            render_settings(answer),
            tag("small", self.run._caption),
        )
        return {**self.mime_bundle, "text/html": with_style_sheet(html)}

    def _explain_inconclusive(self, sample: _SampleRunChart) -> CellOutput:
        """Explain why the run is inconclusive, and how to get a clearer result."""
        answer = self.run.answer
        sentences = [sample.reason, *(f"{doubt.phrase}." for doubt in answer.doubts if doubt.tag in _NOISE_TAGS)]
        sentences += ["Close other programs and run it again."] if was_disturbed_by_programs(self.run) else []
        sentences += ["Set `quick = False` for a longer run."] if sample.is_short and not answer.problems else []
        heading = tag("strong", "Your run is inconclusive.") + " A recorded run is shown after it."
        return build_html_output(heading, render_inline_code(" ".join(sentences)))


def _build_sample_run_outputs(sample: _SampleRunChart) -> list[CellOutput]:
    answer = sample.run.answer
    setup = f" ({answer.setup})" if answer.setup else ""
    heading = build_html_output(tag("strong", f"Recorded{setup}: ") + add_no_break_spaces(answer.heading))
    return [heading, *(sample.chart.to_cell_outputs() if sample.chart else ())]
