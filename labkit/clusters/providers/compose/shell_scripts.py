"""Which commands of a shell script may run. This approximates the shell: a command counts unless it clearly cannot."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping

_MAX_CALL_DEPTH = 4
_COMMENT = re.compile(r"(?m)(?:^|(?<=\s))#.*")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?[-=]([^{}]*)|:?\?[^{}]*)?\})")
_FUNCTION = re.compile(r"(?ms)^([ \t]*)(?:function +)?(\w+) *(?:\(\))?\s*\{(?:([^\n]*;) *\}[ \t]*$|(.*?)^\1\})")
_KEYWORD = re.compile(r"\s*(?:(?:then|do|else)(?:\s+|$))?")
_FILE_TEST = re.compile(
    r"(! )?(?:\[\[?|test) (! )?(?:-[defs] (\S+)|(-z |-n )?\$\(ls (?:-\w+ )*([^\s)]*)[^)]*\))(?: \]\]?)?"
)
_TEXT_TEST = re.compile(r"(?:\[\[?|test) (?:-([nz]) ([^\s$]*)|([^\s$]*) (==?|!=) ([^\s$*]*))(?: \]\]?)?")

_GUARDED = re.compile(r"(.*?) (&&|\|\|) (\{.*|[^&|]*)")


def strip_comments(script: str) -> str:
    return _COMMENT.sub("", script.replace("\r", ""))


class ScriptReader:
    """A reader of the scripts of one process. `file_exists` returns None for a path whose state is unknown."""

    def __init__(self, environment: Mapping[str, str], file_exists: Callable[[str], bool | None]) -> None:
        self.variables, self._file_exists = dict(environment), file_exists
        self._has_unknown_variables = False

    def list_commands(self, script: str) -> Iterator[str]:
        """Yield the commands that may run, without quotes, and with the known variables expanded."""
        script = strip_comments(script).replace("\\\n", " ")
        functions = {match[2]: match[3] or match[4] for match in _FUNCTION.finditer(script)}
        return self._read_block(_FUNCTION.sub("", script), functions, 0)

    def _read_block(self, text: str, functions: Mapping[str, str], depth: int) -> Iterator[str]:
        # For each open `if` or brace, the values of its conditions so far. The last is that of the current branch.
        branches: list[list[bool | None]] = []
        for line in re.split(r"[;\n]", re.sub("[\"']", "", text)):
            if branches and line.split()[:1] == ["else"]:
                branches[-1].append(True)
            command = _VARIABLE.sub(self._expand, " ".join(_KEYWORD.sub("", line, count=1).split()))
            conditions = self._follow_branches(command, branches)
            if any(values[-1] is False or True in values[:-1] for values in conditions):
                continue
            self._update_variables(command)
            yield command
            for word in sorted(functions.keys() & command.split()) if depth < _MAX_CALL_DEPTH else ():
                yield from self._read_block(functions[word], functions, depth + 1)
            is_certain = conditions and all(None not in values for values in conditions)
            if is_certain and re.search(r"(^|&& |\|\| )(exec [a-z/]|exit\b)", command):
                return

    def _follow_branches(self, command: str, branches: list[list[bool | None]]) -> list[list[bool | None]]:
        """Open or close a branch, and return the conditions under which `command` runs."""
        keyword, _, rest = command.partition(" ")
        if keyword in ("fi", "}", "esac", "done") and branches:
            branches.pop()
        elif keyword in ("if", "{", "case", "while", "until", "for"):
            branches.append([self._evaluate(rest) if keyword == "if" else None])
        elif keyword == "elif" and branches:
            branches[-1].append(self._evaluate(rest))
        elif guard := _GUARDED.fullmatch(command):
            value = self._evaluate(guard[1])
            runs = None if value is None else value == (guard[2] == "&&")
            if not guard[3].startswith("{"):
                return [*branches, [runs]]
            branches.append([runs])
        return branches

    def _expand(self, match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name.isdecimal() or (self._has_unknown_variables and name not in self.variables):
            return f"${name}"
        return self.variables.get(name) or match[3] or ""

    def _update_variables(self, command: str) -> None:
        if re.search(r"(^|&& )(\.|source|eval|read|for) |^export \$", command):
            self._has_unknown_variables = True
        if folder := re.match(r"cd (\S+)", command):
            self.variables["PWD"] = folder[1]
        if assignment := re.match(r"(?:export |local |readonly )?(\w+)=(\S*)", command):
            value = assignment[2].replace("`", "$(")
            self.variables[assignment[1]] = "/tmp/mktemp" if "mktemp" in value else value

    def _evaluate(self, condition: str) -> bool | None:
        """Return the value of a condition; None if it is unknown."""
        for operator, decisive in ((" || ", True), (" && ", False)):
            if operator in condition:
                values = [self._evaluate(part) for part in condition.split(operator)]
                if not (_FILE_TEST.fullmatch(first := condition.partition(operator)[0]) or _TEXT_TEST.fullmatch(first)):
                    return None  # a command, which runs whatever the tests after it give
                if decisive in values:
                    return decisive
                return None if None in values else not decisive
        if test := _FILE_TEST.fullmatch(condition):
            exists = self._file_exists(test[3] or test[5])
            negations = [bool(test[1]), bool(test[2]), test[4] == "-z "].count(True)
            return None if exists is None else exists == (negations % 2 == 0)
        if "`" not in condition and (test := _TEXT_TEST.fullmatch(condition)):
            return bool(test[2]) == (test[1] == "n") if test[1] else (test[3] == test[5]) == (test[4] != "!=")
        return None
