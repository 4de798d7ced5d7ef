"""The summary of any run: its `Answer`, its main chart, its conclusions as sentences, and its JSON."""

from collections.abc import Callable
from typing import cast, get_args

from labkit._internal.names import FailIf
from labkit.analysis.formatting import SentenceList
from labkit.analysis.frames.host_cpu import name_other_programs_in
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.html_charts import Chart
from labkit.analysis.report import run_summary
from labkit.analysis.run_kinds import get_run_kind
from labkit.analysis.summaries import plain_text
from labkit.analysis.summaries.caveats import prepend_observed_facts
from labkit.errors import BadInput, RunError, RunInvalid
from labkit.results.checkers import completeness
from labkit.results.schema import Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run


def build_answer(run: Run) -> Answer:
    """Return a run's `Answer`: the question, the conclusion, the key numbers, warnings and follow-up questions.

    Raises RunUnreadable if no block of the run finished.
    """
    if no_results := completeness.make_no_results_error(run):
        raise no_results
    kind = get_run_kind(run)
    answer = _build_with_cache(run, kind.summary_module.summarize_run)
    return prepend_observed_facts(run, run_summary.add_run_warnings(run, kind.findings, answer))


def build_answer_chart(run: Run) -> Chart | None:
    """Return the main chart of a run's summary, or None if there is nothing to plot."""
    return _build_with_cache(run, get_run_kind(run).summary_module.build_summary_chart)


def _build_with_cache[T](run: Run, build: Callable[[Run], T]) -> T:
    """Return `build(run)`. For a finished run, cache the result until the run's record changes."""
    return cast(T, _build_for_record(run, build, run.record.model_dump_json()))


@cache_per_run
def _build_for_record(run: Run, build: Callable[[Run], object], _record_json: str) -> object:
    return build(run)


def verdicts(run: Run, fail_if: FailIf = "never") -> SentenceList:
    """Return the conclusions of a run as a list of sentences.

    With `fail_if="invalid"`, raise RunInvalid, a RunError, for an invalid run. With "disturbed", also raise RunError if
    other programs used CPU during the measurement.
    """
    if fail_if not in get_args(FailIf):
        raise BadInput(f"fail_if: {fail_if!r} is not among {', '.join(get_args(FailIf))}")
    run_answer = run.answer
    reasons = [f"is not valid: {'; '.join(run_answer.problems)}"] if run_answer.problems and fail_if != "never" else []
    if fail_if == "disturbed" and run_summary.had_cpu_interference(run):
        reasons.append(f"was disturbed: {name_other_programs_in(run)} used CPU during the measurement")
    if reasons:
        error_type = RunInvalid if run_answer.problems else RunError
        error = error_type(f"run {run.id} {', and '.join(reasons)} (fail_if is {fail_if})")
        error.exit_code = 1
        raise error
    return plain_text.list_summary_sentences(run_answer)


def build_summary(run: Run) -> Summary:
    """Return the machine-readable summary of a run."""
    return run_summary.build_summary(run, get_run_kind(run).findings, build_answer(run))
