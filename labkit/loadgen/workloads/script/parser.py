"""Parsers for pgbench scripts and for setup files. Both report all errors in a file at once.

In addition to pgbench's commands, a script may contain directives: `-- expect rows=1` and `-- expect column NAME is not
null` after a statement, `-- values NAME from SELECT …`, and `-- writes`. pgbench treats them as comments, so the same
script runs in both tools.
"""

import dataclasses
import difflib
import re
from collections.abc import Callable, Collection
from typing import Final, Literal, cast

from labkit._internal.sql_tokens import NAME_PATTERN
from labkit.loadgen.workloads.script.expressions import (
    DEFAULT_SEED,
    Call,
    Constant,
    Expression,
    ParseError,
    Variable,
    parse_expression,
)
from labkit.loadgen.workloads.script.sql_splitter import SqlParser, StatementBuilder
from labkit.loadgen.workloads.script.steps import (
    Comparison,
    ExpectedNotNull,
    ExpectedRows,
    JumpStep,
    PipelineCommand,
    Script,
    SetVariable,
    SleepCommand,
    Statement,
    ValuesFromQuery,
)
from labkit.results.checkers.expect_comments import match_expect_comment

AUTOMATIC_VARIABLES: Final = ("client_id", "scale", "random_seed", DEFAULT_SEED)
"""Variables that every script has."""

_WORD: Final = re.compile(r"[^\s\\]+(?:\\(?!\r?\n)[^\s\\]*)*")
_COMMAND: Final = re.compile(r"\\([A-Za-z]+|.)", re.DOTALL)
_UNITS: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
_UNSUPPORTED_COMMANDS: Final = {
    "shell": "the shell's run time would be measured as server latency",
    "setshell": "the shell's run time would be measured as server latency; take the value from \\set or `-- values`",
    ";": "each statement is sent by itself; end it with a semicolon alone",
}
_EXPECTS: Final = re.compile(r"(?-i:expect\s+(?:rows?|columns?)\b)|expect\w*\W+rows?\s*[=<>!]+\s*\d+$", re.IGNORECASE)
"""Matches a comment that is meant as an `-- expect` directive, but not prose such as `Expected rows: 3`."""
_QUERY: Final = re.compile(r"(?:select|with)\b", re.IGNORECASE)
_VALUES: Final = re.compile(
    rf"--\s*values\s+(?P<names>{NAME_PATTERN}(?:\s*,\s*{NAME_PATTERN})*)\s+from\s+(?P<query>\S.*?)\s*;?\s*$",
    re.IGNORECASE,
)
_IGNORED_PSQL_COMMANDS: Final = re.compile(r"\\(?:restrict|unrestrict|echo|timing|set\s+ON_ERROR_STOP)\b")
_FROM_STDIN: Final = re.compile(r"\bfrom\s+stdin\b", re.IGNORECASE)
_END_OF_ROWS: Final = re.compile(r"^\\\.$|\Z", re.MULTILINE)


def parse_script(text: str, name: str, defined: Collection[str] = ()) -> Script:
    """Parse a pgbench script. `defined` lists the variables that are set before it runs.

    Raises BadInput with every problem, each with file, line and column.
    """
    parser = _ScriptParser(text, [*AUTOMATIC_VARIABLES, *defined])
    return Script(name, parser.parse(name), frozenset(parser.used_variables), parser.is_marked, text)


def parse_setup(text: str, name: str) -> Script:
    """Parse a setup file: plain SQL as psql accepts it and pg_dump writes it, without pgbench's commands.

    Raises BadInput with every problem, each with file, line and column.
    """
    return Script(name, _SetupParser(text, ()).parse(name))


@dataclasses.dataclass
class _OpenIfBlock:
    """An \\if block whose \\endif has not been parsed yet. It lists the jump steps whose target is still unknown.

    `skip_jump` is the index of the jump that skips the current branch if its condition is false. `end_jumps` are the
    indexes of the jumps from the end of each earlier branch to \\endif.
    """

    at: int
    skip_jump: int | None
    end_jumps: list[int] = dataclasses.field(default_factory=list)


class _ScriptParser(SqlParser):
    def __init__(self, text: str, variables: Collection[str]) -> None:
        super().__init__(text, variables)
        self._gset_prefixes: list[str] = []  # prefixes of the variable names that \gset and \aset create
        self._branches: list[_OpenIfBlock] = []
        self._pipeline_start: int | None = None
        self.used_variables: set[str] = set()
        self.is_marked = False

    def _find_unclosed_blocks(self) -> list[tuple[int, str]]:
        problems = [(branch.at, "\\if without \\endif") for branch in self._branches]
        if self._pipeline_start is not None:
            problems.append((self._pipeline_start, "\\startpipeline without \\endpipeline"))
        return problems

    # -- comments ---------------------------------------------------------------------------------------------

    def _inspect_token(self, token: re.Match[str], builder: StatementBuilder) -> None:
        if token.lastgroup == "parameter":
            raise ParseError(token.start(), f"{token[0]!r} has no meaning in a script; a variable is written as :name")
        self._parse_comment(token.start(), token[0], inside_statement=builder.has_sql_tokens)

    def _parse_comment(self, at: int, text: str, *, inside_statement: bool) -> None:
        """Parse a comment that may be a directive. Raises ParseError if it is malformed or inside a statement."""
        body = text.removeprefix("--").strip()
        word, _, rest = body.partition(" ")
        match = match_expect_comment(body)
        expects = match or _EXPECTS.match(body)
        values = _VALUES.fullmatch(text) if word == "values" else None
        names = tuple(name.strip() for name in values["names"].split(",")) if values else ()
        if values and not _QUERY.match(values["query"]) and not any(f":{name}" in self._text for name in names):
            return  # This is an ordinary comment, such as `values come from the catalogue`.
        if inside_statement:
            if expects or values:
                raise ParseError(at, f"-- {word} is inside a statement; end the statement with a semicolon first")
            return
        if expects:
            if not match:
                raise ParseError(
                    at, f"{rest.strip()!r} is not of the form `rows=1`, `rows>0` or `column NAME is not null`"
                )
            expectation: ExpectedRows | ExpectedNotNull
            if match["column"]:
                expectation = ExpectedNotNull(match["column"].strip('"') if '"' in rest else match["column"].lower())
            else:
                expectation = ExpectedRows(cast(Comparison, match["comparison"]), int(match["number"]))
            last = self._require_last_statement(at, "-- expect")
            self._steps[-1] = dataclasses.replace(last, expects=(*last.expects, expectation))
        elif values:
            line, column = self._get_line_and_column(at + values.start("query"))
            self._steps.append(ValuesFromQuery(names, values["query"], line, column))
            self._known_variables.update(names)
        elif body == "writes":
            self.is_marked = True

    # -- commands ---------------------------------------------------------------------------------------------

    def _parse_command(self, at: int) -> int:
        match = _COMMAND.match(self._text, at)
        name, begin = (match[1].lower(), match.end()) if match else ("", at + 1)
        end = self._find_end_of_line(at)
        if name in _UNSUPPORTED_COMMANDS:
            raise ParseError(at, f"\\{name} is not supported: {_UNSUPPORTED_COMMANDS[name]}")
        if name == "setrandom":
            self._reject_setrandom(at, self._text[begin:end].split())
        if name not in _COMMANDS:
            similar = difflib.get_close_matches(name, _COMMANDS, n=1)
            hint = f"did you mean \\{similar[0]}?" if similar else "there are: \\" + ", \\".join(_COMMANDS)
            raise ParseError(at, f"command \\{name} does not exist; {hint}")
        _COMMANDS[name](self, at, begin, end)
        return end + 1

    def _reject_setrandom(self, at: int, words: list[str]) -> None:
        """Raise a ParseError that shows the \\set equivalent of the obsolete \\setrandom."""
        name, *numbers = words if len(words) >= 3 else ("name", "1", "1000")
        self._known_variables.add(name)
        kind = numbers.pop(2).lower() if len(numbers) > 2 else "uniform"
        function = "random" if kind == "uniform" else f"random_{kind}"
        raise ParseError(
            at, f"\\setrandom was removed in pgbench 9.6; write \\set {name} {function}({', '.join(numbers)})"
        )

    def _split_arguments(self, begin: int, end: int, max_words: int) -> list[re.Match[str]]:
        """Return a command's arguments. Raises ParseError if there are more than `max_words`."""
        words = list(_WORD.finditer(self._text, begin, end))
        if len(words) > max_words:
            raise ParseError(words[max_words].start(), f"unexpected extra argument {words[max_words][0]!r}")
        return words

    def _parse_set(self, at: int, begin: int, end: int) -> None:
        name = _WORD.search(self._text, begin, end)
        if not name:
            raise ParseError(at, "\\set needs a variable and an expression")
        if not re.fullmatch(NAME_PATTERN, name[0]):
            raise ParseError(name.start(), f"{name[0]!r} cannot be a variable's name")
        try:
            value = self._parse_expression(name.end(), end)
        finally:
            # Define the variable even after an error, so that its later uses are not reported too.
            self._known_variables.add(name[0])
        self._steps.append(SetVariable(name[0], value, self._get_line_number(at)))

    def _parse_sleep(self, at: int, begin: int, end: int) -> None:
        words = self._split_arguments(begin, end, 2)
        if not words:
            raise ParseError(at, "\\sleep needs a duration")
        first, number = words[0], re.match(r"\d+(?=[a-z]+$)", words[0][0], re.IGNORECASE)
        # The unit may follow the number without a space, as in 10ms.
        until = first.start() + number.end() if number and len(words) == 1 else first.end()
        unit_at = words[1].start() if len(words) > 1 else until
        unit = self._text[unit_at : words[-1].end()].lower() or "s"
        if unit not in _UNITS:
            raise ParseError(unit_at, f"{unit!r} is not a unit of time; there are us, ms and s")
        if not re.fullmatch(rf"\d+|:{NAME_PATTERN}", duration := self._text[first.start() : until]):
            raise ParseError(first.start(), f"{duration!r} is neither a whole number nor a variable")
        time = self._parse_expression(first.start(), until)
        self._steps.append(SleepCommand(time, _UNITS[unit], self._get_line_number(at)))

    def _parse_if(self, at: int, begin: int, end: int) -> None:
        self._branches.append(_OpenIfBlock(at, None))
        self._add_conditional_jump(at, begin, end)

    def _add_conditional_jump(self, at: int, begin: int, end: int) -> None:
        self._branches[-1].skip_jump = len(self._steps)
        self._steps.append(JumpStep(Constant(True), 0, self._get_line_number(at)))
        self._steps[-1] = JumpStep(self._parse_expression(begin, end), 0, self._get_line_number(at))

    def _parse_elif(self, at: int, begin: int, end: int) -> None:
        self._close_branch(at, "\\elif")
        self._add_conditional_jump(at, begin, end)

    def _parse_else(self, at: int, begin: int, end: int) -> None:
        self._split_arguments(begin, end, 0)
        self._close_branch(at, "\\else")

    def _parse_endif(self, at: int, begin: int, end: int) -> None:
        self._split_arguments(begin, end, 0)
        if not self._branches:
            raise ParseError(at, "\\endif without \\if")
        branch = self._branches.pop()
        for jump in [*branch.end_jumps, *([branch.skip_jump] if branch.skip_jump is not None else [])]:
            self._patch_jump_target(jump)

    def _close_branch(self, at: int, command: str) -> None:
        if not self._branches:
            raise ParseError(at, f"{command} without \\if")
        branch = self._branches[-1]
        if branch.skip_jump is None:
            raise ParseError(at, f"{command} after \\else")
        branch.end_jumps.append(len(self._steps))
        self._steps.append(JumpStep(None, 0, self._get_line_number(at)))
        self._patch_jump_target(branch.skip_jump)
        branch.skip_jump = None

    def _patch_jump_target(self, jump: int) -> None:
        step = self._steps[jump]
        assert isinstance(step, JumpStep)
        self._steps[jump] = dataclasses.replace(step, to=len(self._steps))

    def _parse_gset_or_aset(self, at: int, begin: int, end: int) -> None:
        command = self._text[at:begin].lower()
        words = self._split_arguments(begin, end, 1)
        last = self._require_last_statement(at, command)
        if self._pipeline_start is not None:
            raise ParseError(at, f"{command} cannot be used in a pipeline, where results arrive later")
        if last.variable_prefix is not None:
            raise ParseError(at, f"{command}: the result of this statement is already stored in variables")
        prefix = words[0][0] if words else ""
        self._gset_prefixes.append(prefix)
        self._steps[-1] = dataclasses.replace(last, variable_prefix=prefix, one_row=command == "\\gset")

    def _require_last_statement(self, at: int, command: str) -> Statement:
        last = self._steps[-1] if self._steps else None
        if not isinstance(last, Statement):
            raise ParseError(at, f"{command} must follow an SQL statement")
        return last

    def _parse_pipeline_command(self, at: int, begin: int, end: int) -> None:
        self._split_arguments(begin, end, 0)
        name = self._text[at + 1 : begin].lower()
        if (name == "startpipeline") != (self._pipeline_start is None):
            where = "within a pipeline" if self._pipeline_start is not None else "outside of a pipeline"
            raise ParseError(at, f"\\{name} {where}")
        self._pipeline_start = None if name == "endpipeline" else self._pipeline_start if name == "syncpipeline" else at
        self._steps.append(PipelineCommand(_PIPELINE_COMMANDS[name], self._get_line_number(at)))

    # -- variables --------------------------------------------------------------------------------------------

    def _parse_expression(self, begin: int, end: int) -> Expression:
        expression = parse_expression(self._text, begin, end)
        self._record_variable_uses(expression)
        return expression

    def _record_variable_uses(self, expression: Expression) -> None:
        if isinstance(expression, Variable):
            self._record_variable_use(expression.name, expression.at)
        elif isinstance(expression, Call):
            for argument in expression.arguments:
                self._record_variable_uses(argument)

    def _is_variable_possibly_set(self, name: str) -> bool:
        """Return whether the variable may have a value at this point of the script.

        The parser does not know a result's columns, so after `\\gset p_` or `\\aset p_` it accepts any name like `p_…`.
        """
        return name in self._known_variables or name.startswith(tuple(self._gset_prefixes))

    def _record_variable_use(self, name: str, at: int) -> None:
        """Record the use of a variable, and report a problem if no earlier step can have set it."""
        self.used_variables.add(name)
        if self._is_variable_possibly_set(name):
            return
        similar = difflib.get_close_matches(name, self._known_variables, n=1)
        hint = f"; did you mean :{similar[0]}?" if similar else ""
        self._problems.append((at, f"variable :{name} is used before it is set{hint}"))


_PIPELINE_COMMANDS: Final[dict[str, Literal["start", "sync", "end"]]] = {
    "startpipeline": "start",
    "syncpipeline": "sync",
    "endpipeline": "end",
}
_COMMANDS: Final[dict[str, Callable[[_ScriptParser, int, int, int], None]]] = {
    "set": _ScriptParser._parse_set,
    "sleep": _ScriptParser._parse_sleep,
    "if": _ScriptParser._parse_if,
    "elif": _ScriptParser._parse_elif,
    "else": _ScriptParser._parse_else,
    "endif": _ScriptParser._parse_endif,
    "gset": _ScriptParser._parse_gset_or_aset,
    "aset": _ScriptParser._parse_gset_or_aset,
    **dict.fromkeys(_PIPELINE_COMMANDS, _ScriptParser._parse_pipeline_command),
}


class _SetupParser(SqlParser):
    def _record_variable_use(self, name: str, at: int) -> None:
        self._problems.append((at, f":{name} is a variable, and only scripts have variables; write its value"))

    def _parse_command(self, at: int) -> int:
        end = self._find_end_of_line(at)
        if not _IGNORED_PSQL_COMMANDS.match(self._text, at):
            command = self._text[at:end].split()[0]
            reason = f"{command} is not SQL; remove it, or run the file with psql and leave `setup` out"
            raise ParseError(at, reason + (", or write COPY … FROM stdin with its rows" if command == "\\copy" else ""))
        return end + 1

    def _finish_statement(self, builder: StatementBuilder, at: int) -> int:
        """Finish a statement. For COPY FROM stdin, also consume the data lines up to `\\.`."""
        step = builder.build(self._get_line_and_column)
        if step and step.is_copy and _FROM_STDIN.search(step.sql):
            begin = self._find_end_of_line(at) + 1
            end = _END_OF_ROWS.search(self._text, begin)
            assert end is not None
            step, at = dataclasses.replace(step, copy_data=self._text[begin : end.start()]), end.end()
        self._steps += [step] if step else []
        return at
