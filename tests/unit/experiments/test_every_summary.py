"""Properties of every experiment's summary, for complete, interrupted and disturbed runs."""

import re
import shutil
from pathlib import Path

import nbformat
import pytest
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import as_if_asked, sample_of, shared_run, shares_samples

from generate.sample_rows import build_sample_row
from labkit._internal import paths
from labkit.analysis import run_answers
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.analysis.summaries import plain_text
from labkit.cli.sample_rows import find_sample_row
from labkit.course import outline
from labkit.errors import RunUnreadable
from labkit.experiments import catalogue
from labkit.results.schema.answer import MAX_SHORT_LENGTH, Answer
from labkit.results.store import Run, RunStore, read_run

pytestmark = pytest.mark.slow

EVERY_EXPERIMENT = pytest.mark.parametrize("experiment", catalogue.EXPERIMENTS)
ALSO_SHOWN_IN = {"failover": ["00_start_here.ipynb"], "read-scaling": ["15_your_own_queries.ipynb"]}
FORMATTING_ERRORS = re.compile(
    r"\b(?:nan|inf|None)\b(?! of)|0\.0000|\b0 of 0\b|\b0 rounds|\d\.\d+ rows"
    r"|(?<![\d.,])\b1 (?:row|user|trial|round|cell|transaction|commit|connection|run|core|block|failover)s\b"
)


def checked(run: Run) -> Answer:
    """Return the run's summary after checking its length, its formatting, and that CIs support its claims."""
    answer, picture = run.answer, run_answers.build_answer_chart(run)
    assert not FORMATTING_ERRORS.findall(
        f"{run_answers.verdicts(run)} {plain_text.render_summary(answer)} {picture.html() if picture else ''}"
    )
    assert len(answer.short) <= MAX_SHORT_LENGTH
    assert len(answer.rows) <= 6
    assert Answer.model_validate_json(answer.model_dump_json()) == answer
    for row in answer.rows:
        if 0 < len(row.rounds) < MIN_ROUNDS:
            assert (row.change, row.low, row.high) == (None, None, None)
        if row.change is not None and row.low is not None and row.high is not None:
            assert row.low <= row.change <= row.high
    if re.search(r"% (more|fewer|higher|lower|longer)|times as many", answer.says):
        assert {row.significant_direction for row in answer.rows} - {"nothing"}, answer.says
    return answer


def counted(answer: Answer) -> list[tuple[str, int]]:
    return [(row.label, row.value) for row in answer.rows if isinstance(row.value, int)]


@shares_samples
@pytest.mark.parametrize("path", sorted(RunStore(paths.sample_runs_folder()).paths()), ids=lambda path: path.name[-6:])
def test_every_sample_has_a_valid_summary_with_working_section_links(path: Path) -> None:
    run = shared_run(path)
    kind, answer = catalogue.get_experiment(run.experiment), checked(run)
    assert answer.problems == ()
    assert find_sample_row(path) == build_sample_row(run), "run `make generated`"
    # A run in turns, like that of `make report`, adds further results after the first sentence.
    assert len(answer.says if run.record.interleaved else answer.heading) <= 140
    assert len(answer.heading) <= 3 * 140
    assert answer.rows
    assert len(kind.findings.tabulate_main_metrics(run))
    assert 2 <= len(answer.next) <= 3
    in_report = set(re.findall(r"(?m)^## (.+)$", kind.report_template.read_text(encoding="utf-8")))
    assert {each.section for each in answer.next if each.section} <= in_report
    for lesson in (
        kind.notebook_path,
        *(paths.notebooks_folder() / name for name in ALSO_SHOWN_IN.get(run.experiment, ())),
    ):
        texts = [cell.source for cell in nbformat.read(lesson, as_version=4).cells]
        texts.append(outline.find_extra_sections_template(lesson.name).read_text(encoding="utf-8"))
        headings = set(re.findall(r"(?m)^## (.+)$", "\n".join(texts)))
        assert {each.section for each in answer.next if each.section} <= headings, lesson.name
    shown = run._repr_mimebundle_()
    assert answer.says in shown["text/plain"].replace("\n", " ")
    assert "<figure" in shown["text/html"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kind.findings, "find_validity_problems", lambda _: ["nothing was right"])
        said = run_answers.verdicts(run)
    assert (said[0], str(said).count("nothing was right")) == ("Not valid: nothing was right.", 1)


@shares_samples
@pytest.mark.parametrize(
    ("experiment", "count"), [("quorum-commit", "5 of 9 comparisons"), ("read-consistency", "6 of 8 policies")]
)
def test_omitted_rows_are_counted_with_the_table_but_not_with_the_complete_chart(experiment: str, count: str) -> None:
    run = sample_of(experiment)
    for render in (plain_text.render_summary, plain_text.render_full_summary):
        assert f"The summary lists {count}." in " ".join(render(run.answer).split())
    assert "summary lists" not in run._repr_mimebundle_()["text/html"]


@pytest.mark.parametrize(
    ("experiment", "workloads", "noun"),
    [("concurrency-sweep", ("get-user",), "arms"), ("cpu-budget", ("get-user", "search-users"), "comparisons")],
)
def test_inconclusive_summary_counts_the_rows_that_it_omits(make_run, monkeypatch, experiment, workloads, noun):
    monkeypatch.setattr(catalogue.get_experiment(experiment).summary_module, "MAX_SUMMARY_ROWS", 1)
    run = make_run(workloads=workloads, failures={("get-user", "primary-only"): 500})
    answer = as_if_asked(run, experiment, up_to_nodes=8).answer
    assert (answer.says, answer.rows_note) == ("Inconclusive.", f"The summary lists 1 of 2 {noun}.")


@pytest.mark.before_release
@EVERY_EXPERIMENT
def test_interrupted_run_is_marked_invalid_and_still_summarized(tmp_path: Path, experiment: str) -> None:
    whole = sample_of(experiment)
    run = read_run(shutil.copytree(whole.path, tmp_path / whole.id, ignore=shutil.ignore_patterns("derived")))
    run.set_status("failed", "interrupted by SIGTERM")
    for kept in sorted({1, 3, len(whole.blocks) // 2} - {0}):
        run.update(blocks=whole.blocks[:kept])
        cut = read_run(run.path)
        assert "not finish" in checked(cut).problems[0]
        assert not FORMATTING_ERRORS.findall(
            catalogue.get_experiment(experiment).findings.tabulate_results(cut).to_string()
        )
        assert "Not valid" in cut._repr_mimebundle_()["text/html"]
    assert run_answers.build_summary(cut).valid is False
    with pytest.raises(RunUnreadable, match="no finished block"):
        run_answers.build_answer(RunStore(tmp_path).create(experiment, dict(whole.parameters)))


@pytest.mark.before_release
@shares_samples
@EVERY_EXPERIMENT
def test_cpu_use_by_other_programs_adds_a_warning_and_changes_no_count(experiment: str) -> None:
    """Only promotion-crash has no such warning, because its result does not depend on CPU load."""

    def beside(others: float) -> Answer:
        run, used = read_run(recorded.path), a_host_cpu(others=others, idle=0.0)
        run.record.blocks = [block.with_changes(host_cpu=used, disturbed=used.has_interference) for block in run.blocks]
        return checked(run)

    recorded = sample_of(experiment)
    was_quiet = all(block.disturbed is False for block in recorded.blocks)
    quiet, busy = checked(recorded) if was_quiet else beside(0.0), beside(0.9)
    assert "shared CPU" not in [doubt.tag for doubt in quiet.doubts]
    assert ("Other programs used 45 % of the CPU" in str(busy.doubts)) == (experiment != "promotion-crash")
    assert counted(busy) == counted(quiet)
