"""The steps of `make homework` and `make notebook-report`. Only the Makefile runs this module."""

import shutil
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path

import click

from labkit._internal import interrupts
from labkit.cli import skip_iri_grammar

_ENGINE = "labkit"
_MAX_COLUMNS = 100


@click.group()
def steps() -> None:
    """Run one step."""


@steps.command("run", context_settings={"ignore_unknown_options": True})
@click.argument("lab")
@click.argument("executed")
@click.argument("options", nargs=-1, type=click.UNPROCESSED)
def run_lab(lab: str, executed: str, options: tuple[str, ...]) -> None:
    """Run papermill with these arguments, and print the lab's headings instead of papermill's progress.

    An invalid run does not fail this step, but `findings`, so that the other lab runs and the report is written.
    """
    from papermill.cli import papermill
    from papermill.engines import papermill_engines
    from papermill.exceptions import PapermillExecutionError

    from labkit.cli._lab_engine import LabEngine

    papermill_engines.register(_ENGINE, LabEngine)
    arguments = [lab, executed, "--engine", _ENGINE, "--no-progress-bar", "--log-level", "WARNING", *options]
    try:
        with interrupts.raise_on_sigterm(then_end=False), papermill.make_context("papermill", arguments) as context:
            _announce_skipped_measurements(lab, dict(context.params["parameters"]))
            papermill.invoke(context)
    except PapermillExecutionError as error:
        if _read_invalid_run_error(Path(executed)):
            return
        click.echo("\n".join(["", *(error.traceback or [f"{error.ename}: {error.evalue}"])]), err=True)
        click.echo(f"The lab failed in cell [{error.exec_count}] of {executed}.", err=True)
        sys.exit(1)
    except KeyboardInterrupt as error:
        click.echo(f"\n{interrupts.describe_interrupt(error)}; {executed} has the results so far", err=True)
        sys.exit(interrupts.interrupt_exit_code(error))


@steps.command("allow-invalid")
@click.argument("executed", type=click.Path(path_type=Path))
def allow_invalid_run(executed: Path) -> None:
    """After a failure of papermill's own command, exit with 1 unless the lab has finished with an invalid run."""
    if not executed.exists() or not _read_invalid_run_error(executed):
        sys.exit(1)


def _read_invalid_run_error(executed: Path) -> str:
    import nbformat

    from labkit.labs.hand_in.execution import find_invalid_run_error

    return find_invalid_run_error(nbformat.read(executed, as_version=4).cells)  # type: ignore[no-untyped-call]


def _announce_skipped_measurements(lab: str, parameters: Mapping[str, str]) -> None:
    """Print what lab 1 cannot measure on this system without Docker, before the user has waited for it."""
    from labkit.labs import lab_notebooks
    from labkit.labs.measured_metrics import predict_skipped

    is_embedded_lab_1 = Path(lab).name == lab_notebooks.LABS[0] and parameters.get("provider", "embedded") == "embedded"
    if is_embedded_lab_1 and (notice := predict_skipped("PROVIDER=docker")):
        click.echo(notice, err=True)


@steps.command("findings")
@click.argument("notebooks", nargs=-1, type=click.Path(path_type=Path))
@click.option("-o", "--output", required=True, type=click.Path(path_type=Path))
def print_findings(notebooks: tuple[Path, ...], output: Path) -> None:
    """Print each notebook's title and the text of its finding, as in their hand-in, and then the hand-in's path.

    Exit with 1 if a lab had an invalid run.
    """
    from labkit.labs.hand_in import chapters, validation
    from labkit.labs.hand_in.html_page import find_title, parse_markdown

    width = min(shutil.get_terminal_size().columns, _MAX_COLUMNS)
    executed = validation.read_checked_notebooks(notebooks, output, allow_errors=False)
    for chapter in chapters.convert_notebooks(executed, chapters.create_masker(executed), output, with_code=False):
        click.secho(f"\n{find_title(chapter.markdown)}", bold=True)
        for block in parse_markdown(chapter.finding)(["p", "li"]):
            if text := block.get_text().strip():
                click.echo(textwrap.fill(text, width, break_on_hyphens=False))
    click.echo(f"\nhand-in   {output}")
    errors = {notebook: error for notebook in notebooks if (error := _read_invalid_run_error(notebook))}
    for notebook, error in errors.items():
        click.echo(f"error: {notebook}: {error}", err=True)
    if errors:
        sys.exit(1)


if __name__ == "__main__":
    skip_iri_grammar()
    steps()
