"""Reads a script in pgbench's language, and says everything that is wrong with it at once.

Beside pgbench's own commands there are some comments: `-- expect rows=1` and `-- expect column NAME is not null` after
a statement, `-- values NAME from SELECT …`, and `-- writes`. To pgbench they are comments, so a script stays one for
both.
"""

from __future__ import annotations

import dataclasses
import difflib
import re
from collections.abc import Callable, Collection
from typing import Final, Literal, cast

from labkit.loadgen.workloads.script.commands import (
    Comparison,
    ExpectedRows,
    Jump,
    NotNull,
    Pipeline,
    Script,
    Set,
    Sleep,
    Statement,
    ValuesFrom,
)
from labkit.loadgen.workloads.script.expressions import DEFAULT_SEED, Call, Constant, Expression, Variable, Wrong, parse
from labkit.loadgen.workloads.script.statements import Draft, SqlReader
from labkit.results.checkers.expectations import NAME, expected

AUTOMATIC: Final = ("client_id", "scale", "random_seed", DEFAULT_SEED)
"""Variables that every script has."""

_WORD: Final = re.compile(r"[^\s\\]+(?:\\(?!\r?\n)[^\s\\]*)*")
_COMMAND: Final = re.compile(r"\\([A-Za-z]+|.)", re.DOTALL)
_UNITS: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
_REFUSED: Final = {
    "shell": "a shell's time would be measured with the server's",
    "setshell": "a shell's time would be measured with the server's; take the value from \\set or `-- values`",
    ";": "each statement is sent by itself; end it with a semicolon alone",
}
_EXPECTS: Final = re.compile(r"(?-i:expect\s+(?:rows?|columns?)\b)|expect\w*\W+rows?\s*[=<>!]+\s*\d+$", re.IGNORECASE)
"""What is meant as an expectation, and is not prose such as `Expected rows: 3`."""
_QUERY: Final = re.compile(r"(?:select|with)\b", re.IGNORECASE)
_VALUES: Final = re.compile(
    rf"--\s*values\s+(?P<names>{NAME}(?:\s*,\s*{NAME})*)\s+from\s+(?P<query>\S.*?)\s*;?\s*$", re.IGNORECASE
)


def read(text: str, name: str, defined: Collection[str] = ()) -> Script:
    """The script of that text. `defined`: variables that have a value before it runs.

    Raises BadInput with every problem, each with file, line and column.
    """
    reader = _Reader(text, [*AUTOMATIC, *defined])
    return Script(name, reader.read(name), frozenset(reader.used), reader.is_marked, text)


@dataclasses.dataclass
class _OpenIf:
    """An \\if that has not ended: the jump over the part that is being read, and those from each part to the end."""

    at: int
    over: int | None
    to_end: list[int] = dataclasses.field(default_factory=list)


class _Reader(SqlReader):
    def __init__(self, text: str, known: Collection[str]) -> None:
        super().__init__(text, known)
        self._prefixes: list[str] = []  # of variables that \gset makes
        self._branches: list[_OpenIf] = []
        self._pipeline: int | None = None
        self.used: set[str] = set()
        self.is_marked = False

    def _left_open(self) -> list[tuple[int, str]]:
        pipeline = [] if self._pipeline is None else [(self._pipeline, "\\startpipeline without \\endpipeline")]
        return [(branch.at, "\\if without \\endif") for branch in self._branches] + pipeline

    # -- comments ---------------------------------------------------------------------------------------------

    def _look_at(self, token: re.Match[str], draft: Draft) -> None:
        if token.lastgroup == "parameter":
            raise Wrong(token.start(), f"{token[0]!r} has no meaning in a script; a variable is written as :name")
        self._comment(token.start(), token[0], within=draft.has_begun)

    def _comment(self, at: int, text: str, *, within: bool) -> None:
        """A comment may mean something to labkit; `within` a statement it has no place then."""
        said = text.removeprefix("--").strip()
        word, _, rest = said.partition(" ")
        match = expected(said)
        expects = match or _EXPECTS.match(said)
        values = _VALUES.fullmatch(text) if word == "values" else None
        names = tuple(name.strip() for name in values["names"].split(",")) if values else ()
        if values and not _QUERY.match(values["query"]) and not any(f":{name}" in self._text for name in names):
            return  # such as `values come from the catalogue`
        if within:
            if expects or values:
                raise Wrong(at, f"-- {word} is inside a statement; end the statement with a semicolon first")
            return
        if expects:
            if not match:
                raise Wrong(at, f"{rest.strip()!r} is not of the form `rows=1`, `rows>0` or `column NAME is not null`")
            must: ExpectedRows | NotNull
            if match["column"]:
                must = NotNull(match["column"].strip('"') if '"' in rest else match["column"].lower())
            else:
                must = ExpectedRows(cast(Comparison, match["comparison"]), int(match["number"]))
            last = self._last_statement(at, "-- expect")
            self._steps[-1] = dataclasses.replace(last, expects=(*last.expects, must))
        elif values:
            self._steps.append(ValuesFrom(names, values["query"], *self._place(at + values.start("query"))))
            self._known.update(names)
        elif said == "writes":
            self.is_marked = True

    # -- commands ---------------------------------------------------------------------------------------------

    def _command(self, at: int) -> int:
        match = _COMMAND.match(self._text, at)
        name, begin = (match[1].lower(), match.end()) if match else ("", at + 1)
        end = self._end_of_line(at)
        if name in _REFUSED:
            raise Wrong(at, f"\\{name} is not supported: {_REFUSED[name]}")
        if name == "setrandom":
            self._setrandom(at, self._text[begin:end].split())
        if name not in _COMMANDS:
            near = difflib.get_close_matches(name, _COMMANDS, n=1)
            hint = f"did you mean \\{near[0]}?" if near else "there are: \\" + ", \\".join(_COMMANDS)
            raise Wrong(at, f"command \\{name} does not exist; {hint}")
        _COMMANDS[name](self, at, begin, end)
        return end + 1

    def _setrandom(self, at: int, words: list[str]) -> None:
        """Raises Wrong with the same in today's words."""
        name, *numbers = words if len(words) >= 3 else ("name", "1", "1000")
        self._known.add(name)
        kind = numbers.pop(2).lower() if len(numbers) > 2 else "uniform"
        function = "random" if kind == "uniform" else f"random_{kind}"
        raise Wrong(at, f"\\setrandom was removed in pgbench 9.6; write \\set {name} {function}({', '.join(numbers)})")

    def _words(self, begin: int, end: int, most: int) -> list[re.Match[str]]:
        """The words of a command. Raises Wrong if there are more than it takes."""
        found = list(_WORD.finditer(self._text, begin, end))
        if len(found) > most:
            raise Wrong(found[most].start(), f"{found[most][0]!r} is one word too many")
        return found

    def _set(self, at: int, begin: int, end: int) -> None:
        name = _WORD.search(self._text, begin, end)
        if not name:
            raise Wrong(at, "\\set needs a variable and an expression")
        if not re.fullmatch(NAME, name[0]):
            raise Wrong(name.start(), f"{name[0]!r} cannot be a variable's name")
        try:
            value = self._expression(name.end(), end)
        finally:
            self._known.add(name[0])  # one error is enough
        self._steps.append(Set(name[0], value, self._line(at)))

    def _sleep(self, at: int, begin: int, end: int) -> None:
        words = self._words(begin, end, 2)
        if not words:
            raise Wrong(at, "\\sleep needs a time")
        first, number = words[0], re.match(r"\d+(?=[a-z]+$)", words[0][0], re.IGNORECASE)
        until = first.start() + number.end() if number and len(words) == 1 else first.end()  # 10ms is 10 ms
        unit_at = words[1].start() if len(words) > 1 else until
        unit = self._text[unit_at : words[-1].end()].lower() or "s"
        if unit not in _UNITS:
            raise Wrong(unit_at, f"{unit!r} is not a unit of time; there are us, ms and s")
        if not re.fullmatch(rf"\d+|:{NAME}", written := self._text[first.start() : until]):
            raise Wrong(first.start(), f"{written!r} is neither a whole number nor a variable")
        time = self._expression(first.start(), until)
        self._steps.append(Sleep(time, _UNITS[unit], self._line(at)))

    def _if(self, at: int, begin: int, end: int) -> None:
        self._branches.append(_OpenIf(at, None))
        self._jump_unless(at, begin, end)

    def _jump_unless(self, at: int, begin: int, end: int) -> None:
        self._branches[-1].over = len(self._steps)
        self._steps.append(Jump(Constant(True), 0, self._line(at)))
        self._steps[-1] = Jump(self._expression(begin, end), 0, self._line(at))

    def _elif(self, at: int, begin: int, end: int) -> None:
        self._close_part(at, "\\elif")
        self._jump_unless(at, begin, end)

    def _else(self, at: int, begin: int, end: int) -> None:
        self._words(begin, end, 0)
        self._close_part(at, "\\else")

    def _endif(self, at: int, begin: int, end: int) -> None:
        self._words(begin, end, 0)
        if not self._branches:
            raise Wrong(at, "\\endif without \\if")
        branch = self._branches.pop()
        for jump in [*branch.to_end, *([branch.over] if branch.over is not None else [])]:
            self._lead_here(jump)

    def _close_part(self, at: int, command: str) -> None:
        if not self._branches:
            raise Wrong(at, f"{command} without \\if")
        branch = self._branches[-1]
        if branch.over is None:
            raise Wrong(at, f"{command} after \\else")
        branch.to_end.append(len(self._steps))
        self._steps.append(Jump(None, 0, self._line(at)))
        self._lead_here(branch.over)
        branch.over = None

    def _lead_here(self, jump: int) -> None:
        step = self._steps[jump]
        assert isinstance(step, Jump)
        self._steps[jump] = dataclasses.replace(step, to=len(self._steps))

    def _gset(self, at: int, begin: int, end: int) -> None:
        self._keep_answer(at, begin, end, one_row=True)

    def _aset(self, at: int, begin: int, end: int) -> None:
        self._keep_answer(at, begin, end, one_row=False)

    def _keep_answer(self, at: int, begin: int, end: int, *, one_row: bool) -> None:
        command = "\\gset" if one_row else "\\aset"
        words = self._words(begin, end, 1)
        last = self._last_statement(at, command)
        if self._pipeline is not None:
            raise Wrong(at, f"{command} cannot be used in a pipeline, where answers come later")
        if last.into is not None:
            raise Wrong(at, f"{command}: the answer of this statement is kept already")
        prefix = words[0][0] if words else ""
        self._prefixes.append(prefix)
        self._steps[-1] = dataclasses.replace(last, into=prefix, one_row=one_row)

    def _last_statement(self, at: int, what: str) -> Statement:
        last = self._steps[-1] if self._steps else None
        if not isinstance(last, Statement):
            raise Wrong(at, f"{what} must follow an SQL statement")
        return last

    def _pipe(self, at: int, begin: int, end: int) -> None:
        self._words(begin, end, 0)
        name = self._text[at + 1 : begin].lower()
        if (name == "startpipeline") != (self._pipeline is None):
            where = "within a pipeline" if self._pipeline is not None else "outside of a pipeline"
            raise Wrong(at, f"\\{name} {where}")
        self._pipeline = None if name == "endpipeline" else self._pipeline if name == "syncpipeline" else at
        self._steps.append(Pipeline(_PIPELINE[name], self._line(at)))

    # -- variables --------------------------------------------------------------------------------------------

    def _expression(self, begin: int, end: int) -> Expression:
        found = parse(self._text, begin, end)
        self._use_all(found)
        return found

    def _use_all(self, of: Expression) -> None:
        if isinstance(of, Variable):
            self._use(of.name, of.at)
        elif isinstance(of, Call):
            for argument in of.arguments:
                self._use_all(argument)

    def _may_be_set(self, name: str) -> bool:
        """Only a server knows the names of the columns that \\gset takes."""
        return name in self._known or name.startswith(tuple(self._prefixes))

    def _use(self, name: str, at: int) -> None:
        """Note a variable, and whether anything before this place can have set it."""
        self.used.add(name)
        if self._may_be_set(name):
            return
        near = difflib.get_close_matches(name, self._known, n=1)
        hint = f"; did you mean :{near[0]}?" if near else ""
        self._problems.append((at, f"variable :{name} is not set before this{hint}"))


_PIPELINE: Final[dict[str, Literal["start", "sync", "end"]]] = {
    "startpipeline": "start",
    "syncpipeline": "sync",
    "endpipeline": "end",
}
_COMMANDS: Final[dict[str, Callable[[_Reader, int, int, int], None]]] = {
    "set": _Reader._set,
    "sleep": _Reader._sleep,
    "if": _Reader._if,
    "elif": _Reader._elif,
    "else": _Reader._else,
    "endif": _Reader._endif,
    "gset": _Reader._gset,
    "aset": _Reader._aset,
    **dict.fromkeys(_PIPELINE, _Reader._pipe),
}
