"""Options shared by several commands, and printing a result as text or JSON."""

import datetime as dt
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

as_json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON for scripts.")
full_summary_option = click.option("--full", is_flag=True, help="Print the full summary and the table of all figures.")
_AGE_UNITS = {"m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


def add_label_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--label` and `--note` to a command that creates a run."""
    label = click.option("--label", default="", help="A name for the run. Use the same name for repeated runs.")
    return label(click.option("--note", default="", help="A note to store with the run.")(command))


no_report_option = click.option("--no-report", is_flag=True, help="Print the summary, and write no report.")


def print_result(as_json: bool, content: object, *lines: str, indent: int | None = 1) -> None:
    """Print a command's result: `content` as JSON if `as_json` is set, otherwise `lines`."""
    for line in [json.dumps(content, indent=indent)] if as_json else lines:
        click.echo(line)


class _OutputFilePathType(click.Path):
    """An output file path. Rejected before the command starts if it is a folder or its parent does not exist."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, writable=True, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        file = Path(str(super().convert(value, param, ctx)))
        if not file.parent.is_dir():
            self.fail(f"there is no folder {str(file.parent)!r}.", param, ctx)
        return file


def make_output_option(help: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return the option `-o FILE` with the given help text."""
    return click.option("-o", "--output", type=_OutputFilePathType(), help=help)


def make_older_than_option(
    help: str, *, required: bool = False
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return the option `--older-than AGE`, which the command receives as the timedelta `age`."""
    return click.option("--older-than", "age", required=required, metavar="AGE", callback=_parse_age, help=help)


def _parse_age(_context: click.Context, _option: click.Parameter, text: str | None) -> dt.timedelta | None:
    if text is None:
        return None
    if not (match := re.fullmatch(r"(\d{1,4})([mhdw])", text)):
        raise click.BadParameter(f"{text!r} is not an age; write up to four digits and m, h, d or w, as in 30d")
    return dt.timedelta(**{_AGE_UNITS[match[2]]: int(match[1])})
