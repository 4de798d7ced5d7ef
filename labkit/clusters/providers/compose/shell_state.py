"""A shell's variables, and how they split and merge where a script branches. `shell_scripts` describes the model."""

import posixpath
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from labkit.clusters.providers.compose.shell_values import UNKNOWN, Status, join_fields, split_fields

# These are stored among the variables, so that each branch has its own. So are the options, such as "-e".
STDIN, STDOUT = "<", ">"
ARGUMENTS, LAST_STATUS = "@", "?"
# A failed command that the branch has survived. It is cleared where `set -e` or an endless loop would stop the script.
FAILURE = "failed command"
# The value of all unassigned variables: absent at first, and UNKNOWN after code that may have assigned any name.
UNASSIGNED = "unset variables"

_SET_BY_SHELL = ("$", "!", "-", "BASH_VERSION", "EUID", "UID", "HOME", "OLDPWD", "OPTARG", "RANDOM", "REPLY", "SECONDS")
_SHORT_OPTIONS = {"errexit": "-e", "allexport": "-a"}

Step = Callable[[], Status]  # follows a piece of a script


class Outcome(NamedTuple):
    """The end of one branch. `variables` is empty if the branch has jumped elsewhere."""

    status: Status
    variables: dict[str, str]


class ShellState:
    """The variables of the current branch, and the branches that have jumped ahead, for example with `break`."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.variables = {**dict.fromkeys(_SET_BY_SHELL, UNKNOWN), STDOUT: UNKNOWN, STDIN: "", "PWD": "/"}
        self.variables.update(environment)
        self.exported = {*self.variables, FAILURE, UNASSIGNED}
        self.script = ""  # the path of the current script; empty for the command line
        self._jumps: list[tuple[str, Outcome]] = []  # each with its keyword

    @property
    def is_reachable(self) -> bool:
        """Whether any branch gets to the current position. A jump leaves no variables behind."""
        return bool(self.variables)

    def resolve(self, path: str) -> str:
        """Normalize a path, and make it absolute unless its beginning is unknown."""
        if not path.startswith(UNKNOWN):
            path = posixpath.join(self.variables["PWD"], path)
        return posixpath.normpath(path).replace("//", "/")

    def print(self, text: str) -> None:
        """Append to the standard output, if a pipe or a command substitution captures it."""
        if self.is_reachable and self.variables[STDOUT] != UNKNOWN:
            self.variables[STDOUT] += text

    def look_up(self, name: str) -> str | None:
        """Return the value of a variable or special parameter; None if it is unset."""
        arguments = split_fields(self.variables[ARGUMENTS])
        is_positional = name.isdecimal() and int(name) > 0
        if arguments == [UNKNOWN] and (is_positional or name == "#"):
            return UNKNOWN
        if is_positional:
            return arguments[int(name) - 1] if int(name) <= len(arguments) else None
        if name == "#":
            return str(len(arguments))
        if name == "*":
            return " ".join(arguments)
        if name.startswith("BASH_SOURCE"):
            return self.script
        name = name.removesuffix("[@]")
        if "[" in name:  # one element of an array
            return UNKNOWN
        return self.variables.get(name, self.variables.get(UNASSIGNED))

    def assign(self, assignment: str) -> None:
        """Apply an expanded `name=value` or `name+=value`."""
        name, _, value = assignment.partition("=")
        if name.endswith("+"):
            name = name.removesuffix("+")
            value = self.variables.get(name, "") + value
        self.variables[name] = value
        if self.variables.get("-a"):
            self.exported.add(name)

    def set_options(self, words: Sequence[str]) -> None:
        """Apply the arguments of `set`, such as `-eo pipefail -- first second`."""
        for index, word in enumerate(words):
            previous = words[index - 1] if index else ""
            if previous.endswith("o"):
                name = _SHORT_OPTIONS.get(word, f"-o {word}")
                self.variables[name] = "on" if previous.startswith("-") else ""
            elif word == "--" or not word.startswith(("-", "+")):
                first_argument = index + 1 if word == "--" else index
                self.variables[ARGUMENTS] = join_fields(words[first_argument:])
                return
            elif not word.startswith("--"):
                for letter in word[1:]:
                    self.variables[f"-{letter}"] = "on" if word.startswith("-") else ""

    def record_status(self, status: Status) -> Status:
        """Store a status in `$?`, and return it."""
        if self.is_reachable:
            self.variables[LAST_STATUS] = {True: "0", False: "1", None: UNKNOWN}[status]
        return status

    def branch(self, condition: Status, if_true: Step, if_false: Step = lambda: True) -> Status:
        """Follow the step that the condition selects. If the condition is unknown, follow both and merge them."""
        if condition is not None:
            return if_true() if condition else if_false()
        before = dict(self.variables)
        first = self._follow_to_outcome(if_true)
        self.variables = before
        second = self._follow_to_outcome(if_false)
        return self.merge([first, second])

    def merge(self, outcomes: Sequence[Outcome]) -> Status:
        """Join branches. A variable or status in which they differ becomes unknown; empty and unset count as equal."""
        arrived = [outcome for outcome in outcomes if outcome.variables]
        if not arrived:
            self.variables = {}
            return None
        first, *others = arrived
        self.variables = dict(first.variables)
        for other in others:
            differences = other.variables.items() ^ first.variables.items()
            self.variables |= {name: UNKNOWN for name, value in differences if value}
        return first.status if all(other.status == first.status for other in others) else None

    def jump(self, keyword: str, status: Status = True) -> Status:
        """Suspend the current branch until an enclosing `catch_jumps` for the keyword resumes it."""
        self._jumps.append((keyword, Outcome(status, self.variables)))
        self.variables = {}
        return status

    def catch_jumps(self, keywords: Sequence[str], step: Step) -> Status:
        """Follow a step, and resume the branches that have left it by one of the `keywords`."""
        outer_jumps, self._jumps = self._jumps, []
        outcomes = [self._follow_to_outcome(step)]
        for keyword, outcome in self._jumps:
            if keyword in keywords:
                outcomes.append(outcome)
            else:
                outer_jumps.append((keyword, outcome))
        self._jumps = outer_jumps
        return self.merge(outcomes)

    def _follow_to_outcome(self, step: Step) -> Outcome:
        status = step()
        return Outcome(status, self.variables)
