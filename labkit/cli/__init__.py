"""The command line.

Exit codes: 0 done and valid, 1 a verdict failed, 2 bad usage or could not run, 130 Ctrl-C, 143 SIGTERM.
"""

from __future__ import annotations

import atexit
import errno
import gc
import io
import sys
from collections import UserDict
from importlib import import_module
from typing import Any

import click
import psutil

from labkit._internal import distribution, interrupts
from labkit.cli import helps, wording
from labkit.errors import LabkitError

# These come from the machine; any other OSError is a bug and keeps its traceback.
_MACHINE = {errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EPERM, errno.EROFS}
_MODULES = {name: module for group in helps.GROUPS.values() for name, (module, _) in group.items()}


class _Commands(UserDict[str, click.Command]):
    """Name -> command. Its module is imported when it is asked for; until then a command without options stands in."""

    def __getitem__(self, name: str) -> click.Command:
        if name in _MODULES and self.data[name].callback is None:
            defined = vars(import_module(f"labkit.cli.{_MODULES[name]}")).values()
            self.data[name] = next(each for each in defined if isinstance(each, click.Command) and each.name == name)
        return self.data[name]


class _Lab(click.Group):
    """Turns the errors that labkit raises on purpose into one message on stderr and their exit code."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """As a program of its own. Most objects are those of imports, and stay: looking for garbage among them, again
        and again and once more at the end, took a fifth of a short command."""
        gc.set_threshold(50_000, 10, 10)
        atexit.register(gc.freeze)
        return super().__call__(*args, **kwargs)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        del ctx
        helps.commands(formatter)

    def invoke(self, ctx: click.Context) -> Any:
        if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.startswith("cp"):
            sys.stdout.reconfigure(encoding="utf-8")  # a pipe on Windows has a code page, which lacks the minus sign
        try:
            with interrupts.sigterm(then_end=False):
                return super().invoke(ctx)
        except LabkitError as error:
            click.echo(f"Error: {wording.explain(error)}", err=True)
            ctx.exit(error.exit_code)
        except psutil.AccessDenied as error:
            click.echo(f"Error: process {error.pid} belongs to another user; run labkit as that user", err=True)
            ctx.exit(2)
        except OSError as error:
            if error.errno not in _MACHINE:
                raise
            click.echo(
                f"Error: {error}; check free space and permissions, or set LABKIT_DATA to another folder", err=True
            )
            ctx.exit(2)
        except KeyboardInterrupt as error:
            click.echo(f"{interrupts.reason(error)}; `labkit status` shows what runs", err=True)
            ctx.exit(interrupts.exit_code(error))


@click.group(
    cls=_Lab,
    commands=_Commands({name: click.Command(name) for name in _MODULES}),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(distribution.__version__)
def main() -> None:
    """What do PostgreSQL's streaming replicas buy you, and what do you lose when the primary dies?"""
