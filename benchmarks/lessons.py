"""Run the short version of the lessons in a real JupyterLab in Chromium, clicking as a student would.

`python -m benchmarks.lessons` runs all lessons, and `python -m benchmarks.lessons 00 11` runs two. It fails if a cell
fails.
"""

import ast
import json
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import yaml

from benchmarks.browser import launch_chromium
from benchmarks.jupyterlab import JupyterLab, launch_jupyterlab
from labkit._internal import paths
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout

CELL_TIMEOUT_S = 900.0
CLICKS: Mapping[str, Sequence[str]] = {"00": ("pull the plug", "takes over")}
"""For each lesson, the labels of the playground buttons to click. Each is clicked as soon as it is enabled."""
_PARAMETER_TAGS = {"shown", "parameters"}
"""The tags of cells in which parameters are set."""
_HAS_PICTURE_JS = """deep(".jp-OutputArea", "img, svg:not(.chart, .wires), svg.wires:has(path), canvas, .lk")
    .some(each => each.checkVisibility() && each.getBoundingClientRect().width > 200)"""


@dataclass(frozen=True)
class LessonMeasurement:
    """Measurements of one lesson. Times start when its first cell is run, and include no reading time."""

    parameters: int
    words: int
    first_picture_s: float | None
    all_s: float


def run_lesson(lab: JupyterLab, notebook: str, clicks: Sequence[str]) -> LessonMeasurement:
    """Run a notebook's cells one by one. Raises AssertionError if a cell fails, or WaitTimeout."""
    lab.open(notebook)
    cells, pending_clicks = lab.cells(), list(clicks)
    began = time.monotonic()
    first_picture_s: float | None = None

    def poll_cell(number: int) -> bool:
        nonlocal first_picture_s
        is_running = lab.cells()[number].is_running
        if first_picture_s is None and lab.browser.evaluate(_HAS_PICTURE_JS):
            first_picture_s = time.monotonic() - began
        if pending_clicks and lab.has_clickable(pending_clicks[0]):
            lab.click(pending_clicks.pop(0))
            return False
        return not is_running and not (pending_clicks and "playground(" in cells[number].source)

    for number, cell in enumerate(cells):
        if cell.is_code and cell.source.strip():
            lab.start_cell(number)
            wait_until(lambda at=number: poll_cell(at), CELL_TIMEOUT_S, f"cell {number} to end", interval_s=0.2)
            errors = [
                f"cell {at}: {checked_cell.error}" for at, checked_cell in enumerate(lab.cells()) if checked_cell.error
            ]
            assert not errors, errors[0]
    poll_cell(0)
    assert not pending_clicks, f"no enabled button has the text {pending_clicks[0]!r}"
    all_s = time.monotonic() - began
    first_paragraphs = [
        cell.source.partition("\n\n")[0] for cell in cells if cell.is_code and _PARAMETER_TAGS & set(cell.tags)
    ]
    parameters = sum(len(_list_assigned_names(head)) for head in first_paragraphs)
    return LessonMeasurement(parameters, len(lab.text().split()), first_picture_s, all_s)


def _list_assigned_names(source: str) -> list[str]:
    return [ast.unparse(line.targets[0]) for line in ast.parse(source).body if isinstance(line, ast.Assign)]


def _copy_with_parameters(original: Path, target_folder: Path, overrides: Mapping[str, object]) -> None:
    """Copy a notebook and set parameters in it."""
    document = json.loads(original.read_text(encoding="utf-8"))
    for cell in document["cells"]:
        if cell["cell_type"] == "code" and _PARAMETER_TAGS & set(cell["metadata"].get("tags", [])):
            lines = "".join(cell["source"]).splitlines()
            kept = [line for line in lines if line.partition(" =")[0] not in overrides]
            cell["source"] = "\n".join([*kept, *(f"{name} = {value!r}" for name, value in overrides.items())])
    (target_folder / original.name).write_text(json.dumps(document), encoding="utf-8")


def _find_notebooks(folder: Path, named: Sequence[str]) -> Iterator[Path]:
    for prefix in named or ["[0-9][0-9]"]:
        if not (matches := sorted(folder.glob(f"{prefix}*.ipynb"))):
            raise click.BadParameter(f"{folder} has no notebook whose name begins with {prefix}")
        yield from matches


@click.command(help=__doc__)
@click.argument("named", nargs=-1, metavar="[LESSON]...")
@click.option("--folder", type=click.Path(file_okay=False, path_type=Path), help="Take the notebooks from here.")
@click.option(
    "--screenshots", type=click.Path(file_okay=False, path_type=Path), help="Save screenshots to this folder."
)
@click.option("--dark", is_flag=True, help="Use JupyterLab's dark theme.")
@click.option("-p", "given", multiple=True, metavar="NAME=VALUE", help="Set a parameter, such as run_id=latest.")
@click.option(
    "--click", "clicks", multiple=True, metavar="WORDS", help="Click these buttons instead of the default ones."
)
def main(
    named: Sequence[str],
    folder: Path | None,
    screenshots: Path | None,
    dark: bool,
    given: Sequence[str],
    clicks: Sequence[str],
) -> None:
    notebooks = list(_find_notebooks(folder or paths.notebooks_folder(), named))
    overrides = {name: yaml.safe_load(value) for name, _, value in (assignment.partition("=") for assignment in given)}
    workspace = Path(tempfile.mkdtemp(prefix="labkit-lessons-"))
    failed, total_s = 0, 0.0
    try:
        workspace.chmod(0o711)  # when run as root, the servers run as another user
        for new_folder in (
            workspace / paths.USER_NOTEBOOKS,
            workspace / "browser",
            *([screenshots] if screenshots else []),
        ):
            new_folder.mkdir(parents=True, exist_ok=True)
        for notebook in notebooks:
            _copy_with_parameters(notebook, workspace / paths.USER_NOTEBOOKS, overrides)
        click.echo(f"{'lesson':<32}{'parameters':>11}{'words':>7}{'first picture':>15}{'in all':>9}")
        with launch_chromium(workspace / "browser") as browser, launch_jupyterlab(browser, workspace) as lab:
            for notebook in notebooks:
                try:
                    has_playground = "labkit.playground(" in notebook.read_text(encoding="utf-8")
                    default_clicks = CLICKS.get(notebook.name[:2], ()) if has_playground else ()
                    measurement = run_lesson(lab, notebook.name, clicks or default_clicks)
                except (AssertionError, WaitTimeout) as error:
                    failed += 1
                    click.echo(f"{notebook.stem:<32}failed: {error}")
                else:
                    total_s += measurement.all_s
                    picture = "none" if measurement.first_picture_s is None else f"{measurement.first_picture_s:.0f} s"
                    figures = (
                        f"{measurement.parameters:>11}{measurement.words:>7,}{picture:>15}{measurement.all_s:>7.0f} s"
                    )
                    click.echo(f"{notebook.stem:<32}{figures}")
                if screenshots:
                    lab.set_theme("dark" if dark else "light")
                    lab.save_screenshots(screenshots / notebook.stem)
    finally:
        shutil.rmtree(workspace, ignore_errors=True)
    click.echo(f"{len(notebooks) - failed} of {len(notebooks)} played, in {total_s / 60:.1f} min")
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
