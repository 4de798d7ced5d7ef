"""Options that several commands have, and how a command answers with --json and without."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

as_json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON for scripts.")
full_option = click.option("--full", is_flag=True, help="Print the whole answer and the table of all figures.")


def label_options(command: Callable[..., None]) -> Callable[..., None]:
    """`--label` and `--note`, of a command that makes a run."""
    label = click.option("--label", default="", help="A name for the run. Give its repetitions the same name.")
    return label(click.option("--note", default="", help="What you want to remember of the run.")(command))


no_report_option = click.option("--no-report", is_flag=True, help="Print the answer, and write no report.")


def tell(as_json: bool, content: object, *lines: str, indent: int | None = 1) -> None:
    """Print what a command has done: `content` for scripts, else the lines."""
    for line in [json.dumps(content, indent=indent)] if as_json else lines:
        click.echo(line)


class _NewFile(click.Path):
    """A file to write: refused before anything starts if it is a folder, or if there is no folder to hold it."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, writable=True, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        file = Path(str(super().convert(value, param, ctx)))
        if not file.parent.is_dir():
            self.fail(f"there is no folder {str(file.parent)!r}.", param, ctx)
        return file


def output_option(help: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """`-o FILE`."""
    return click.option("-o", "--output", type=_NewFile(), help=help)
