"""The command lines of the programs in a start script: their options and operands, and the commands that they wrap."""

import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

SHELLS = ("sh", "bash", "ash", "dash", "ksh", "zsh")


class _WrapperSyntax(NamedTuple):
    """The arguments that precede the wrapped command. `timeout -s KILL 5 command` has one of each kind."""

    options_with_value: tuple[str, ...] = ()
    operand_count: int = 0


_USER_OPTIONS = ("-u", "-iu", "-Eu", "-Hu", "-g", "--user", "--reuid", "--regid", "--groups")
# Programs that run another command.
WRAPPERS: Mapping[str, _WrapperSyntax] = {
    **dict.fromkeys(("exec", "command", "builtin", "busybox", "nohup", "setsid", "stdbuf", "time"), _WrapperSyntax()),
    **dict.fromkeys(("tini", "dumb-init", "docker-init", "podman-init"), _WrapperSyntax()),
    **dict.fromkeys(("env", "sudo", "doas", "runuser", "chpst", "setpriv"), _WrapperSyntax(_USER_OPTIONS)),
    **dict.fromkeys(("nice", "ionice", "xargs"), _WrapperSyntax(("-n", "-c", "-I", "-P"))),
    **dict.fromkeys(
        ("gosu", "su-exec", "setuidgid", "chroot", "flock", "timeout"),
        _WrapperSyntax(("-s", "-k", "-w"), operand_count=1),
    ),
}


@dataclass(frozen=True)
class Command:
    """An expanded command line. `is_main` means that it is the container's command, or replaces a shell by `exec`."""

    words: Sequence[str]
    is_main: bool = False

    @property
    def program(self) -> str:
        """The program as written, with any folder."""
        return self.words[0]

    @property
    def name(self) -> str:
        return posixpath.basename(self.program)

    @property
    def arguments(self) -> list[str]:
        return list(self.words[1:])

    @property
    def options(self) -> list[str]:
        return [word for word in self.arguments if word.startswith("-")]

    @property
    def operands(self) -> list[str]:
        """The arguments that do not begin with a hyphen. They include the values of options."""
        return [word for word in self.arguments if word and not word.startswith("-")]

    def has_argument(self, *words: str) -> bool:
        """Return whether any of the words is an argument."""
        return any(word in self.arguments for word in words)

    def read_option(self, *names: str) -> str:
        """Return the value of an option, given as `-D value`, `-Dvalue` or `--name=value`; empty if it is absent."""
        for word, following in pairwise([*self.arguments, ""]):
            for name in names:
                if word.startswith(name):
                    return word.removeprefix(name).removeprefix("=") or following
        return ""


def split_wrapper(command: Command) -> tuple[dict[str, str], list[str]]:
    """Return the variables that a wrapper sets and the command that it runs, as in `sudo -u pg NAME=value command`."""
    syntax = WRAPPERS[command.name]
    variables = {}
    words = command.arguments
    while words and (words[0].startswith("-") or "=" in words[0]):
        name, _, value = words[0].partition("=")
        if name.isidentifier():
            variables[name] = value
        words = words[2:] if words[0] in syntax.options_with_value else words[1:]
    return variables, words[syntax.operand_count :]


def split_shell_arguments(command: Command) -> tuple[list[str], list[str]]:
    """Return a shell's short options, such as `-eo pipefail`, and the words after all its options."""
    options: list[str] = []
    for word in command.arguments:
        is_value_of_o = options and options[-1].endswith("o")
        if not word.startswith(("-", "+")) and not is_value_of_o:
            break
        options.append(word)
    short_options = [option for option in options if not option.startswith("--")]
    return short_options, command.arguments[len(options) :]


def read_shebang_options(text: str) -> list[str] | None:
    """Return the options in a first line such as `#!/bin/sh -e`; None if that line names no shell."""
    text = text.lstrip()
    if not text.startswith("#!"):
        return []
    words = text.splitlines()[0].removeprefix("#!").split()
    if not any(posixpath.basename(word) in SHELLS for word in words):
        return None
    return [word for word in words if word.startswith("-")]


def find_trailing_command(command: Command) -> list[str]:
    """Return the call of `rm` or a shell that ends a command such as `wait-for-it db:5432 -- sh -c …`, if any."""
    for index, (word, following) in enumerate(pairwise(command.arguments)):
        # Without -c, a shell's path may be a mere value, as in `useradd -s /bin/bash name`.
        calls_shell_by_path = word.removeprefix("/bin/") in SHELLS and following == "-c"
        if word == "rm" or word in SHELLS or calls_shell_by_path:
            return command.arguments[index:]
    return []
