"""Draw the manual's figures of an experiment again, from a recorded run: `python -m benchmarks.figures RUN`."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import click

import labkit
from labkit._internal import paths
from labkit.analysis.frames.search_hit_ratio import with_workload_labels
from labkit.analysis.plots.style import Sheet, style_context
from labkit.analysis.report.pdf import find_browser
from labkit.analysis.statistics import compare
from labkit.results.store import Run

_DPI = 200  # twice what a page needs, for sharp screens
FIGURES: dict[str, dict[str, Callable[[Run], Sheet]]] = {
    "read-scaling": {
        "differences": lambda run: labkit.plots.differences(
            with_workload_labels(run, compare.arms(run)),
            with_workload_labels(run, labkit.tables.original_differences(run)),
        )
    },
}
"""Experiment -> name of the figure in docs/ -> what draws it."""
REPORT = "report"
"""The picture in docs/reports.md: the first screen of a failover's report."""
_SCREEN = "1100,598"  # down to the end of the cards


def first_screen(run: Run, picture: Path) -> None:
    """Draw the report of a run, and take a picture of its top with Chromium."""
    with tempfile.TemporaryDirectory(prefix="labkit-") as folder:
        page = Path(folder) / "report.html"
        subprocess.run([Path(sys.executable).with_name("labkit"), "report", str(run.path), "-o", str(page)], check=True)
        options = ["--headless", "--hide-scrollbars", "--force-device-scale-factor=2", f"--window-size={_SCREEN}"]
        if os.geteuid() == 0:
            options.append("--no-sandbox")  # it refuses to run as root otherwise
        places = [f"--user-data-dir={folder}/profile", f"--screenshot={picture}", page.as_uri()]
        subprocess.run([find_browser(), *options, *places], check=True, capture_output=True, timeout=120)


@click.command()
@click.argument("run_name", metavar="RUN")
def main(run_name: str) -> None:
    """Draw the pictures that docs/ has of RUN's experiment. That of reports.md shows the failover 3c6e03."""
    run = labkit.open_run(run_name)
    if run.experiment == "failover":
        path = paths.docs_folder() / f"{REPORT}.png"
        first_screen(run, path)
        click.echo(path)
        return
    if run.experiment not in FIGURES:
        raise click.BadParameter(f"docs/ has no figure of {run.experiment}")
    for name, draw in FIGURES[run.experiment].items():
        path = paths.project_folder() / "docs" / f"{name}.png"
        with style_context():
            draw(run).savefig(path, dpi=_DPI)
        click.echo(path)


if __name__ == "__main__":
    main()
