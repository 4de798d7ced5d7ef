"""The `labkit` command line: one module per command or group of commands, and their shared options and output.

Commands only parse arguments and print results; the work is done in the other packages.
`help_text.COMMAND_GROUPS` lists every command and its module.

Exit codes: 0 success, 1 a check failed, 2 bad usage or the command could not run, 130 Ctrl-C, 143 SIGTERM.
"""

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

from labkit._internal import distribution, interrupts, open_files
from labkit.cli import error_text, help_text
from labkit.errors import LabkitError

# A full disk or missing permissions get a short message; any other OSError is a bug and keeps its traceback.
_ENVIRONMENT_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EPERM, errno.EROFS}
_MODULES = {name: module for group in help_text.COMMAND_GROUPS.values() for name, (module, _) in group.items()}


class _LazyCommands(UserDict[str, click.Command]):
    """Mapping of command names to commands that imports a command's module on first access.

    Until then, the entry is a placeholder command without options.
    """

    def __getitem__(self, name: str) -> click.Command:
        if name in _MODULES and self.data[name].callback is None:
            members = vars(import_module(f"labkit.cli.{_MODULES[name]}")).values()
            commands = (member for member in members if isinstance(member, click.Command))
            self.data[name] = next(command for command in commands if command.name == name)
        return self.data[name]


def skip_iri_grammar() -> None:
    """Keep jsonschema from importing its optional check of IRIs, which adds over a second to the import of nbformat.

    A notebook's schema has no IRI. Call this only in labkit's own programs, because it affects the whole process.
    """
    sys.modules.setdefault("rfc3987_syntax", None)  # type: ignore[arg-type]


class _RootGroup(click.Group):
    """The root command group. Prints labkit's expected errors as one message on stderr and sets their exit code."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the command line as a standalone program, with less frequent garbage collection.

        Most objects come from imports and are never freed. Scanning them repeatedly, and once more at exit, took a
        fifth of the time of a short command.
        """
        gc.set_threshold(50_000, 10, 10)
        atexit.register(gc.freeze)
        open_files.raise_open_file_limit()
        skip_iri_grammar()
        return super().__call__(*args, **kwargs)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        del ctx
        help_text.write_command_list(formatter)

    def invoke(self, ctx: click.Context) -> Any:
        if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.startswith("cp"):
            sys.stdout.reconfigure(encoding="utf-8")  # a Windows pipe's code page cannot encode the minus sign
        try:
            with interrupts.raise_on_sigterm(then_end=False):
                return super().invoke(ctx)
        except LabkitError as error:
            click.echo(f"Error: {error_text.format_error(error)}", err=True)
            ctx.exit(error.exit_code)
        except ModuleNotFoundError as error:
            click.echo(f"Error: {error_text.format_missing_module(error)}", err=True)
            ctx.exit(2)
        except psutil.AccessDenied as error:
            click.echo(f"Error: process {error.pid} belongs to another user; run labkit as that user", err=True)
            ctx.exit(2)
        except OSError as error:
            if error.errno not in _ENVIRONMENT_ERRNOS:
                raise
            click.echo(
                f"Error: {error}; check free space and permissions, or set LABKIT_DATA to another folder", err=True
            )
            ctx.exit(2)
        except KeyboardInterrupt as error:
            click.echo(f"{interrupts.describe_interrupt(error)}; `labkit status` shows what is running", err=True)
            ctx.exit(interrupts.interrupt_exit_code(error))


@click.group(
    cls=_RootGroup,
    commands=_LazyCommands({name: click.Command(name) for name in _MODULES}),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(distribution.__version__)
def main() -> None:
    """Labs on PostgreSQL replication: what do replicas buy you, and what do you lose when the primary dies?

    Begin with `labkit lab`, which opens lab 1. Lab 4 tests your own stack: it loads the HTTP API of your Docker Compose
    project, kills its primary and audits the writes.
    """
