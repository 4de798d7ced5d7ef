"""--older-than, of the commands that clear things away."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Callable

import click

_UNITS = {"m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


def option(help: str, *, required: bool = False) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """It gives the command a timedelta as `age`."""
    return click.option("--older-than", "age", required=required, metavar="AGE", callback=_age, help=help)


def _age(_context: click.Context, _option: click.Parameter, text: str | None) -> dt.timedelta | None:
    if text is None:
        return None
    if not (found := re.fullmatch(r"(\d{1,4})([mhdw])", text)):
        raise click.BadParameter(f"{text!r} is no age; write up to four digits and m, h, d or w, as in 30d")
    return dt.timedelta(**{_UNITS[found[2]]: int(found[1])})
