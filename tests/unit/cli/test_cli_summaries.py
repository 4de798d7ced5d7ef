"""Terminal output: the 15-line summary, the full report, and the help."""

import re
import shutil
import subprocess
import sys
from collections import Counter
from importlib import import_module
from pathlib import Path

import click
import pandas as pd
import pytest
from click.testing import CliRunner
from fixtures.command_line import invoke
from fixtures.synthetic_runs import shared_run, shares_samples
from hypothesis import given
from hypothesis import strategies as st
from releases import commands

from labkit._internal import paths
from labkit.analysis.report import run_report
from labkit.analysis.summaries import plain_text, wide_tables
from labkit.cli import help_text, main, summary_output
from labkit.experiments import catalogue
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import RunStore, open_run

pytestmark = pytest.mark.slow

SAMPLES = {path.parent.name: path for path in RunStore(paths.sample_runs_folder()).paths()}


@pytest.fixture(autouse=True)
def _no_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    monkeypatch.setattr(run_report, "report", lambda run, _: run.path / "derived" / "report.html")


def rows_taken(printed: str) -> int:
    """Count the rows that the text takes on a terminal of 100 columns."""
    return sum(max(1, -(-len(line) // 100)) for line in printed.splitlines())


@shares_samples
@pytest.mark.parametrize("experiment", SAMPLES)
def test_report_prints_a_15_line_summary_and_full_details_on_request(experiment: str) -> None:
    run = shared_run(SAMPLES[experiment])
    answer, printed = run.answer, invoke("report", run.id).stdout
    if experiment == "read-scaling":  # throughput, p50 and p99 of every workload may take a whole screen
        assert rows_taken(printed) <= 23
        assert printed.count("  p50, ms  ") == printed.count("  p99, ms  ") == run.table()["workload"].nunique()
        assert printed.count("  requests/s  ") == sum(row.measure == "requests/s" for row in answer.rows) > 0
    else:
        assert rows_taken(printed) <= 15
    *above, more, named, page = printed.splitlines()
    assert max(map(len, above)) <= 100
    for said in (answer.question, answer.heading, *answer.leading_warnings[:1]):
        assert said in " ".join(printed.split())
    assert named == f"run     {run.id}"
    assert Path(page.removeprefix("report  ")).resolve().parents[1] == run.path
    _, _, *words = more.split()
    assert open_run(words[1]).path == run.path
    whole = invoke(*words).stdout
    assert max(map(len, whole.splitlines()[:-1])) <= 100
    table = catalogue.get_experiment(experiment).findings.tabulate_results(run)
    cells = Counter(word for cell in (*table.columns, *table.to_numpy().flat) for word in str(cell).split())
    assert not cells - Counter(whole.split())
    for said in (*(each.answer for each in answer.next), *answer.notes, *(each.phrase for each in answer.doubts)):
        assert " ".join(said.split()) in " ".join(whole.split())


@shares_samples
def test_summary_heading_is_bold_only_in_a_terminal() -> None:
    words = ["report", str(SAMPLES["failover"])]
    bold = click.style(shared_run(SAMPLES["failover"]).answer.heading, bold=True)
    assert bold in CliRunner().invoke(main, words, color=True).stdout
    assert "\x1b" not in invoke(*words).stdout


def test_summary_with_long_path_problems_and_warning_fits_15_lines(capsys: pytest.CaptureFixture[str]) -> None:
    row = KeyFigure(label="a script " * 12, measure="p99, ms", before=1.0, value=2.0, change=1.0, low=0.5, high=1.5)
    answer = Answer(
        question="Why? " * 16,
        says="It is so. " * 6,
        adds="And so. " * 8,
        short="so",
        rows=(row,) * 12,
        sides=("one side with a long name", "the other side"),
        doubts=(Caveat(phrase="Doubt " * 20, tag=""),),
        next=(FollowUp(question="Next?", answer="Yes. " * 30),),
        problems=("wrong " * 80, "two", "three", "four", "five"),
    )
    page = "/long" * 30
    summary_output.print_summary(answer, {"more": "labkit report latest --full", "run": "x/y", "report": page})
    printed = capsys.readouterr().out
    assert rows_taken(printed) <= 15
    assert max(map(len, printed.splitlines()[:-1])) <= 100
    for said in ("Not valid: wrong", "2 more problems", "It is so.", "! Doubt", "more rows", f"report  {page}\n"):
        assert said in printed


@given(st.lists(st.lists(st.floats(-0.99, 50), min_size=3, max_size=3).map(sorted), min_size=1, max_size=4))
def test_ascii_confidence_interval_touches_the_zero_line_only_if_it_includes_zero(spans: list[list[float]]) -> None:
    rows = [
        KeyFigure(label="a", measure="b", before=1.0, value=1.0, low=low, change=at, high=high)
        for low, at, high in spans
    ]
    head, *lines = plain_text.render_table(rows, ("A", "B"))
    zero = head.index("│")
    for (low, _, high), line in zip(spans, lines, strict=True):
        assert line[zero] in ("┼●" if low <= 0 <= high else "│")
        assert not low < 0 < high or set(line[zero - 1 : zero + 2]) <= set("─┼●")
        assert low <= 0 or line.index("●") > zero
        assert high >= 0 or line.index("●") < zero


def test_help_groups_every_command_once_without_importing_heavy_modules() -> None:
    grouped = [name for group in help_text.COMMAND_GROUPS.values() for name in group]
    modules = {module for group in help_text.COMMAND_GROUPS.values() for module, _ in group.values()}
    defined = [each for module in modules for each in vars(import_module(f"labkit.cli.{module}")).values()]
    below = [each for group in defined if isinstance(group, click.Group) for each in group.commands.values()]
    offered = [each.name for each in defined if isinstance(each, click.Command) and each not in below]
    assert sorted(grouped) == sorted(offered) == main.list_commands(click.Context(main))
    script = "import sys; from labkit.cli import main; main(['--help'], standalone_mode=False); "
    script += "assert not {'numpy', 'psycopg', 'pydantic'} & set(sys.modules)"
    printed = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60)
    assert re.findall(r"(?m)^  ([a-z][a-z-]+)  +[A-Z]", printed) == grouped


def test_help_descriptions_are_not_truncated() -> None:
    for name in commands.names():
        done = invoke(*name.split()[1:], "--help")
        assert done.exit_code == 0
        assert not re.search(r"(?m)[a-z,:;]\.\.\.$", done.stdout), name


@pytest.mark.parametrize("experiment", catalogue.EXPERIMENTS)
def test_the_help_of_run_lists_the_experiments_and_the_parameters_of_one(experiment: str) -> None:
    assert re.search(rf"(?m)^  {experiment}  +[A-Z]", invoke("run", "--help").stdout)
    listed = re.findall(r"(?m)^  (\w+)=", invoke("run", experiment, "--help").stdout)
    assert sorted(listed) == sorted(catalogue.get_default_parameters(experiment))


def test_compare_output_identifies_runs_a_and_b(tmp_path: Path) -> None:
    a, b = (open_run(name) for name in ("777bd0", "bda1f1"))
    for run in (a, b):
        shutil.copytree(run.path, tmp_path / "runs" / run.id)
    done = invoke("compare", *(str(tmp_path / "runs" / run.id) for run in (a, b)))
    assert done.exit_code == 0, done.output
    printed = done.stdout
    assert rows_taken(printed) <= 15
    assert re.search(r"A is \S*777bd0, B is \S*bda1f1\n", printed)
    page = Path(printed.splitlines()[-1].removeprefix("report  ")).read_text(encoding="utf-8")
    assert "A is 777bd0 · B is bda1f1" in page


@shares_samples
def test_compare_refusal_shows_each_summary_and_lists_comparable_experiments() -> None:
    done = invoke("compare", "3c6e03", "422c93")
    assert (done.exit_code, done.stdout) == (2, "")
    assert all(open_run(name).answer.short in done.stderr for name in ("3c6e03", "422c93"))
    for said in (done.stderr, invoke("compare", "--help").stdout):
        assert all(name in "".join(said.split()) for name in ("read-scaling", "cpu-budget", "routing"))


def test_wide_table_is_split_with_row_labels_and_intervals_beside_their_values() -> None:
    columns = {"first": ["a" * 20] * 2, "second": ["b" * 20, ""], "95 % interval": ["1 … 2", ""]}
    first, second = wide_tables.fit_to_width(pd.DataFrame(columns, index=["x", "y"]), 49).split("\n\n")
    assert first.split() == ["first", "x", "a" * 20, "y", "a" * 20]
    assert second.splitlines()[-1].split() == ["x", "b" * 20, "1", "…", "2"]
