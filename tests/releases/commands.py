"""The command-line interface: every command with its options and arguments."""

from collections.abc import Iterator, Sequence

import click

from labkit.cli import main


def names() -> Iterator[str]:
    yield "labkit"
    yield from _below(main, "labkit")


def _below(group: click.Group, path: str) -> Iterator[str]:
    with click.Context(group) as context:
        for name in group.list_commands(context):
            yield f"{path} {name}"
            command = group.get_command(context, name)
            if isinstance(command, click.Group):
                yield from _below(command, f"{path} {name}")


def look(name: str) -> str | None:
    """Return a command's options, their choices, and the numbers of arguments that it accepts."""
    command: click.Command | None = main
    context = click.Context(main, info_name="labkit", **main.context_settings)
    for word in name.split()[1:]:
        command = command.get_command(context, word) if isinstance(command, click.Group) else None
        if command is None:
            return None
    every = main.get_params(context) if command is main else command.params  # `--help` is everywhere
    options = {word for each in every if isinstance(each, click.Option) for word in _spelt(each)}
    return ", ".join([*_counts(every), *sorted(options, key=str.lower)])


def _spelt(option: click.Option) -> Iterator[str]:
    words = option.type.choices if isinstance(option.type, click.Choice) else ()
    for name in (*option.opts, *option.secondary_opts):
        yield name
        yield from (f"{name}={word}" for word in words if name.startswith("--"))


def _counts(parameters: Sequence[click.Parameter]) -> Iterator[str]:
    """Yield the accepted numbers of arguments: `0 arguments, 1 argument` for one optional argument."""
    arguments = [each for each in parameters if isinstance(each, click.Argument)]
    least = sum(abs(each.nargs) for each in arguments if each.required)
    most = sum(abs(each.nargs) for each in arguments)
    if arguments:
        yield from (f"{count} argument{'' if count == 1 else 's'}" for count in range(least, most + 1))
    if any(each.nargs < 0 for each in arguments):
        yield "more arguments"
