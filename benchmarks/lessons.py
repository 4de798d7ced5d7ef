"""The lessons as a student meets them: played in a real JupyterLab in Chromium, by clicking, in their quick version.

`python -m benchmarks.lessons` plays all of them, `python -m benchmarks.lessons 00 11` two. It fails if a cell does.
"""

from __future__ import annotations

import ast
import json
import re
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import yaml

from benchmarks.browser import chromium
from benchmarks.jupyterlab import JupyterLab, jupyterlab
from labkit._internal import paths
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout

CELL_S = 900.0
CLICKS: Mapping[str, Sequence[str]] = {"00": ("pull the plug", "takes over")}
"""By lesson: the words of what a student clicks in its playground, each as soon as the page offers it."""
_SET = {"shown", "parameters"}
"""The tags of cells in which parameters are set."""
_PICTURE = """deep(".jp-OutputArea", "img, svg:not(.chart, .wires), svg.wires:has(path), canvas, .lk")
    .some(each => each.checkVisibility() && each.getBoundingClientRect().width > 200)"""


@dataclass(frozen=True)
class Played:
    """What a lesson showed. Seconds count from the click on its first cell, and leave out reading."""

    parameters: int
    words: int
    first_picture_s: float | None
    all_s: float


def play(lab: JupyterLab, notebook: str, clicks: Sequence[str]) -> Played:
    """Run the cells one by one. Raises AssertionError for an error in one, and WaitTimeout."""
    lab.open(notebook)
    cells, left = lab.cells(), list(clicks)
    began = time.monotonic()
    first_picture_s: float | None = None

    def is_over(number: int) -> bool:
        nonlocal first_picture_s
        is_running = lab.cells()[number].is_running
        if first_picture_s is None and lab.browser.value(_PICTURE):
            first_picture_s = time.monotonic() - began
        if left and lab.offers(left[0]):
            lab.click(left.pop(0))
            return False
        return not is_running and not (left and "playground(" in cells[number].source)

    for number, cell in enumerate(cells):
        if cell.is_code and cell.source.strip():
            lab.start(number)
            wait_until(lambda at=number: is_over(at), CELL_S, f"cell {number} to end", interval_s=0.2)
            errors = [f"cell {at}: {each.error}" for at, each in enumerate(lab.cells()) if each.error]
            assert not errors, errors[0]
    is_over(0)
    assert not left, f"nothing offered {left[0]!r}"
    all_s = time.monotonic() - began
    heads = [cell.source.partition("\n\n")[0] for cell in cells if cell.is_code and _SET & set(cell.tags)]
    parameters = sum(len(_assigned(head)) for head in heads)
    return Played(parameters, len(lab.text().split()), first_picture_s, all_s)


def _assigned(source: str) -> list[str]:
    return [ast.unparse(line.targets[0]) for line in ast.parse(source).body if isinstance(line, ast.Assign)]


def _copy(original: Path, own: Path, asked: Mapping[str, object]) -> None:
    """With the parameters that are `asked`. A lesson from before `quick` gets its experiment's quick.yaml."""
    document = json.loads(text := original.read_text(encoding="utf-8"))
    experiment = re.search(r'from_notebook\(\\"([a-z-]+)', text)
    for cell in document["cells"]:
        if cell["cell_type"] == "code" and _SET & set(cell["metadata"].get("tags", [])):
            lines = "".join(cell["source"]).splitlines()
            there = _assigned("\n".join(lines))
            values = dict(asked)
            if "quick" not in there and experiment:
                quick = paths.configs_folder() / "experiments" / "quick" / f"{experiment[1]}.yaml"
                values = yaml.safe_load(quick.read_text(encoding="utf-8")) | values
            kept = [line for line in lines if line.partition(" =")[0] not in values]
            cell["source"] = "\n".join([*kept, *(f"{name} = {value!r}" for name, value in values.items())])
    (own / original.name).write_text(json.dumps(document), encoding="utf-8")


def _chosen(folder: Path, named: Sequence[str]) -> Iterator[Path]:
    for start in named or ["[0-9][0-9]"]:
        if not (found := sorted(folder.glob(f"{start}*.ipynb"))):
            raise click.BadParameter(f"{folder} has no notebook whose name begins with {start}")
        yield from found


@click.command(help=__doc__)
@click.argument("named", nargs=-1, metavar="[LESSON]...")
@click.option("--folder", type=click.Path(file_okay=False, path_type=Path), help="Take the notebooks from here.")
@click.option("--screenshots", type=click.Path(file_okay=False, path_type=Path), help="Save each lesson there.")
@click.option("--dark", is_flag=True, help="Use JupyterLab's dark theme.")
@click.option("-p", "given", multiple=True, metavar="NAME=VALUE", help="Set a parameter, such as run_id=latest.")
@click.option("--click", "clicks", multiple=True, metavar="WORDS", help="Click these instead of the usual ones.")
def main(
    named: Sequence[str],
    folder: Path | None,
    screenshots: Path | None,
    dark: bool,
    given: Sequence[str],
    clicks: Sequence[str],
) -> None:
    notebooks = list(_chosen(folder or paths.notebooks_folder(), named))
    asked = {name: yaml.safe_load(value) for name, _, value in (each.partition("=") for each in given)}
    place = Path(tempfile.mkdtemp(prefix="labkit-lessons-"))
    failed, total_s = 0, 0.0
    try:
        place.chmod(0o711)  # root's servers run as another user
        for made in (place / paths.USER_NOTEBOOKS, place / "browser", *([screenshots] if screenshots else [])):
            made.mkdir(parents=True, exist_ok=True)
        for notebook in notebooks:
            _copy(notebook, place / paths.USER_NOTEBOOKS, asked)
        click.echo(f"{'lesson':<32}{'parameters':>11}{'words':>7}{'first picture':>15}{'in all':>9}")
        with chromium(place / "browser") as browser, jupyterlab(browser, place) as lab:
            for notebook in notebooks:
                try:
                    has_playground = "labkit.playground(" in notebook.read_text(encoding="utf-8")
                    usual = CLICKS.get(notebook.name[:2], ()) if has_playground else ()
                    played = play(lab, notebook.name, clicks or usual)
                except (AssertionError, WaitTimeout) as error:
                    failed += 1
                    click.echo(f"{notebook.stem:<32}failed: {error}")
                else:
                    total_s += played.all_s
                    picture = "none" if played.first_picture_s is None else f"{played.first_picture_s:.0f} s"
                    figures = f"{played.parameters:>11}{played.words:>7,}{picture:>15}{played.all_s:>7.0f} s"
                    click.echo(f"{notebook.stem:<32}{figures}")
                if screenshots:
                    lab.theme("dark" if dark else "light")
                    lab.screenshots(screenshots / notebook.stem)
    finally:
        shutil.rmtree(place, ignore_errors=True)
    click.echo(f"{len(notebooks) - failed} of {len(notebooks)} played, in {total_s / 60:.1f} min")
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
