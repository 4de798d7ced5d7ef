"""Regenerate an experiment's figure in docs/ from a recorded run: `python -m benchmarks.figures RUN`."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import click

import labkit
from labkit._internal import paths
from labkit.analysis.frames.search_hit_ratio import with_workload_labels
from labkit.analysis.matplotlib_plots.style import style_context
from labkit.analysis.report.pdf import find_browser
from labkit.analysis.statistics import compare
from labkit.results.store import Run

_DPI = 200  # twice the displayed resolution, for high-density screens
DIFFERENCES_IMAGE = "differences"
"""The name of the chart in docs/ that shows the differences between the arms of a read-scaling run."""
REPORT_IMAGE = "report"
"""The name of the image in docs/reports.md: the first screen of a failover report."""
_WINDOW_SIZE = "1100,598"  # tall enough for the summary cards


def screenshot_report(run: Run, picture: Path) -> None:
    """Render a run's report, and take a screenshot of its first screen with Chromium."""
    with tempfile.TemporaryDirectory(prefix="labkit-") as folder:
        page = Path(folder) / "report.html"
        subprocess.run([Path(sys.executable).with_name("labkit"), "report", str(run.path), "-o", str(page)], check=True)
        options = ["--headless", "--hide-scrollbars", "--force-device-scale-factor=2", f"--window-size={_WINDOW_SIZE}"]
        if os.geteuid() == 0:
            options.append("--no-sandbox")  # Chromium refuses to run as root otherwise
        path_arguments = [f"--user-data-dir={folder}/profile", f"--screenshot={picture}", page.as_uri()]
        subprocess.run([find_browser(), *options, *path_arguments], check=True, capture_output=True, timeout=120)


def save_differences_chart(run: Run, picture: Path) -> None:
    """Plot the differences between a read-scaling run's arms, next to those of the original report."""
    with style_context():
        measured = with_workload_labels(run, compare.arms(run))
        original = with_workload_labels(run, labkit.tables.original_differences(run))
        labkit.plots.differences(measured, original).savefig(picture, dpi=_DPI)


@click.command()
@click.argument("run_name", metavar="RUN")
def main(run_name: str) -> None:
    """Regenerate the image in docs/ for RUN's experiment. The one in reports.md shows the failover run 3c6e03."""
    run = labkit.open_run(run_name)
    if run.experiment == "failover":
        path = paths.docs_folder() / f"{REPORT_IMAGE}.png"
        screenshot_report(run, path)
    elif run.experiment == "read-scaling":
        path = paths.docs_folder() / f"{DIFFERENCES_IMAGE}.png"
        save_differences_chart(run, path)
    else:
        raise click.BadParameter(f"docs/ has no figure of {run.experiment}")
    click.echo(path)


if __name__ == "__main__":
    main()
