"""`labkit site`: write the lessons, the manual and runs as static pages."""

from pathlib import Path

import click

from labkit._internal.error_text import escape_control_characters
from labkit.course.site.run_collection import LOCAL_MACHINE, collect_runs


@click.command("site")
@click.argument("runs", nargs=-1, metavar="[RUN...]")
@click.option("-o", "--output", required=True, type=click.Path(path_type=Path), help="The folder to write.")
@click.option(
    "--own", default=LOCAL_MACHINE, show_default=True, metavar="MACHINE", help="The machine whose runs are highlighted."
)
def site_command(runs: tuple[str, ...], output: Path, own: str) -> None:
    """Write the lessons, the manual and a gallery of runs as static pages, which open without a server.

    RUN is a run, as for `labkit report`, or a folder of runs. For a class, give a folder that holds one folder per
    machine. The samples that come with labkit are always included, because the lessons show them.
    """
    # Imported late: Sphinx and nbconvert take seconds to load.
    from labkit.course.site.build import build_site

    collected = collect_runs(runs)
    machines = sorted({run.machine for run in collected})
    if own not in (LOCAL_MACHINE, *machines):
        click.echo(f"--own {own}: no run is highlighted; the machines are {', '.join(machines)}", err=True)
    page, warnings = build_site(collected, output, own)
    for warning in warnings:
        click.echo(escape_control_characters(warning), err=True)
    click.echo(f"site  {page}")
