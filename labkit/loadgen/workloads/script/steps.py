"""The parsed form of a pgbench script: a sequence of steps, such as SQL statements, \\set and \\sleep."""

import bisect
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from labkit.loadgen.workloads.script.expressions import Constant, Expression
from labkit.loadgen.workloads.script.values import Value, to_double

_TRANSACTION_CONTROL: Final = re.compile(
    r"(begin|start|commit|end|rollback|abort|savepoint|release|prepare\s+transaction)\b", re.IGNORECASE
)
_BEGIN: Final = re.compile(r"(begin|start)\b", re.IGNORECASE)
_COPY: Final = re.compile(r"copy\b", re.IGNORECASE)
_CHANGES_SETTING: Final = re.compile(r"set\b|.*\bset_config\s*\(", re.IGNORECASE | re.DOTALL)
_SETS_READ_ONLY: Final = re.compile(
    r"set\s+(?:session\s+|local\s+)?(?:default_)?transaction_read_only\s*(?:=|to\b)\s*'?(?:on|true|yes|1)'?\s*$",
    re.IGNORECASE,
)
Comparison = Literal["=", "<>", "<", "<=", ">", ">="]


@dataclass(frozen=True)
class ExpectedRows:
    """The check `-- expect rows>0`: the number of rows that a statement must return or change."""

    comparison: Comparison
    number: int


@dataclass(frozen=True)
class ExpectedNotNull:
    """The check `-- expect column balance is not null`, which applies to every row of the result."""

    column: str


@dataclass(frozen=True)
class Statement:
    """An SQL statement, with $1, $2, … in place of the script's variables.

    If \\gset or \\aset follows the statement, each column of the result's last row is stored in a variable whose name
    begins with `variable_prefix`. `one_row` is true for \\gset, which requires exactly one row.
    """

    sql: str
    variables: tuple[str, ...]
    line: int
    expects: tuple[ExpectedRows | ExpectedNotNull, ...] = ()
    variable_prefix: str | None = None
    one_row: bool = True
    binary: bool = False
    """Whether to request the result in binary format. Validation sets it if every column's type supports that."""

    keyword_offset: int = 0
    """The offset of the first keyword in `sql`, after any leading comments."""

    source_map: tuple[tuple[int, int, int], ...] = ()
    """Maps offsets in `sql` to positions in the script, as (offset, line, column), to locate a server's error.

    The positions differ, because `sql` has $1 where the script has :name.
    """

    parameter_offsets: tuple[int, ...] = ()
    """The offsets of $1, $2, … in `sql`."""

    types: tuple[int, ...] = ()
    """The parameter type OIDs to prepare with, set by validation. If empty, the server infers the types."""

    copy_data: str | None = None
    """The data for COPY FROM stdin, in a setup file."""

    def inline_values(self, values: Mapping[int, str]) -> str:
        """Return the SQL with `values` (by 0-based parameter index) inlined, as pgbench's simple mode sends it."""
        sql = self.sql
        for number in sorted(values, reverse=True):
            at = self.parameter_offsets[number]
            sql = sql[:at] + values[number] + sql[at + len(f"${number + 1}") :]
        return sql

    def format_position(self, position: bytes | str | None) -> str:
        """Convert a server's 1-based error position to "line:column" in the script, or to "line" if it is None."""
        if not position or not self.source_map:
            return str(self.line)
        at = int(position) - 1
        offset, line, column = self.source_map[bisect.bisect_right(self.source_map, at, key=lambda part: part[0]) - 1]
        before, newline, last = self.sql[offset:at].rpartition("\n")
        return f"{line + before.count(newline) + 1}:{len(last) + 1}" if newline else f"{line}:{column + len(last)}"

    @property
    def is_copy(self) -> bool:
        return _COPY.match(self.sql, self.keyword_offset) is not None

    @property
    def changes_setting(self) -> bool:
        """Whether the statement changes a session setting (SET or set_config), judging by its text."""
        return _CHANGES_SETTING.match(self.sql, self.keyword_offset) is not None

    @property
    def may_allow_writes(self) -> bool:
        """Whether the statement may turn off transaction_read_only or default_transaction_read_only."""
        return (
            self.changes_setting
            and "transaction_read_only" in self.sql.lower()
            and not _SETS_READ_ONLY.match(self.sql, self.keyword_offset)
        )

    @property
    def begins_transaction(self) -> bool:
        return _BEGIN.match(self.sql, self.keyword_offset) is not None

    @property
    def is_transaction_control(self) -> bool:
        """Whether this is a transaction control statement, such as BEGIN, COMMIT or SAVEPOINT."""
        return _TRANSACTION_CONTROL.match(self.sql, self.keyword_offset) is not None


@dataclass(frozen=True)
class SetVariable:
    """A \\set command."""

    name: str
    value: Expression
    line: int


@dataclass(frozen=True)
class SleepCommand:
    """A \\sleep command."""

    time: Expression
    unit_s: float
    line: int


@dataclass(frozen=True)
class JumpStep:
    """A jump to the step with index `to`. The parser turns \\if blocks into jumps.

    `unless` is an optional condition. If it evaluates to true, the jump is not taken.
    """

    unless: Expression | None
    to: int
    line: int


@dataclass(frozen=True)
class PipelineCommand:
    """A pipeline command. Statements between `start` and `end` are sent without waiting for results."""

    action: Literal["start", "sync", "end"]
    line: int


@dataclass(frozen=True)
class ValuesFromQuery:
    """The directive `-- values id from SELECT …`: each run of the script sets variables from a random result row."""

    names: tuple[str, ...]
    query: str
    line: int
    column: int
    """The position of the query within its line in the script, for error messages."""
    rows: tuple[tuple[Value, ...], ...] = ()
    """The query's result, filled in by validation."""


Step = Statement | SetVariable | SleepCommand | JumpStep | PipelineCommand | ValuesFromQuery


@dataclass(frozen=True)
class Script:
    """A successfully parsed script. `name` is its file name, which reports show."""

    name: str
    steps: tuple[Step, ...]
    used_variables: frozenset[str] = frozenset()
    """The names of the variables that the script reads."""

    is_marked_as_writing: bool = False
    """Whether the script has a `-- writes` comment, which makes it count as writing even if no write is detected."""

    text: str = ""

    @property
    def estimated_sleep_s(self) -> float:
        """An estimate of how long one run of the script sleeps, from its \\sleep commands of constant length.

        It is the sum of the sleeps outside any \\if, or the longest single sleep if that is greater.
        """
        sleeps = {
            i: to_double(step.time.value) * step.unit_s
            for i, step in enumerate(self.steps)
            if isinstance(step, SleepCommand) and isinstance(step.time, Constant)
        }
        jumps = [(i, step.to) for i, step in enumerate(self.steps) if isinstance(step, JumpStep)]
        unconditional = (seconds for i, seconds in sleeps.items() if not any(begin < i < end for begin, end in jumps))
        return max(sum(unconditional), *sleeps.values(), 0.0)

    @property
    def statements(self) -> list[Statement]:
        return [step for step in self.steps if isinstance(step, Statement)]
