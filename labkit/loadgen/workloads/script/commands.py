"""What a script holds once it has been read: steps that are taken one after the other, and what belongs to them."""

from __future__ import annotations

import bisect
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from labkit.loadgen.workloads.script.expressions import Constant, Expression
from labkit.loadgen.workloads.script.values import Value, double

_TRANSACTION: Final = re.compile(
    r"(begin|start|commit|end|rollback|abort|savepoint|release|prepare\s+transaction)\b", re.IGNORECASE
)
_BEGINNING: Final = re.compile(r"(begin|start)\b", re.IGNORECASE)
_COPY: Final = re.compile(r"copy\b", re.IGNORECASE)
_SETTING: Final = re.compile(r"set\b|.*\bset_config\s*\(", re.IGNORECASE | re.DOTALL)
_READ_ONLY: Final = re.compile(
    r"set\s+(?:session\s+|local\s+)?(?:default_)?transaction_read_only\s*(?:=|to\b)\s*'?(?:on|true|yes|1)'?\s*$",
    re.IGNORECASE,
)
Comparison = Literal["=", "<>", "<", "<=", ">", ">="]


@dataclass(frozen=True)
class ExpectedRows:
    """`-- expect rows>0`: how many rows a right answer has, or a right command has changed."""

    comparison: Comparison
    number: int


@dataclass(frozen=True)
class NotNull:
    """`-- expect column balance is not null`: in every row."""

    column: str


@dataclass(frozen=True)
class Statement:
    """SQL with $1, $2, … in the place of variables.

    `into` is the prefix of the variables that \\gset or \\aset make of the answer's last row; \\gset wants exactly one.
    """

    sql: str
    variables: tuple[str, ...]
    line: int
    expects: tuple[ExpectedRows | NotNull, ...] = ()
    into: str | None = None
    one_row: bool = True
    binary: bool = False
    """Whether the answer comes in binary format: a server knows if all of its columns have one."""

    first: int = 0
    """Where its first word is in `sql`: there may be comments before it."""

    places: tuple[tuple[int, int, int], ...] = ()
    """Where its parts are in the script, as $1 may be longer there: offset in `sql`, line, column."""

    marks: tuple[int, ...] = ()
    """Where $1, $2, … are in `sql`."""

    types: tuple[int, ...] = ()
    """The OIDs that it is prepared with, once a server was asked; else the server chooses them."""

    rows: str | None = None
    """What COPY FROM stdin reads, in a file that makes tables."""

    def written_with(self, values: Mapping[int, str]) -> str:
        """As plain pgbench sends it, with these values in the place of parameters, which are counted from 0."""
        sql = self.sql
        for number in sorted(values, reverse=True):
            at = self.marks[number]
            sql = sql[:at] + values[number] + sql[at + len(f"${number + 1}") :]
        return sql

    def place(self, position: bytes | str | None) -> str:
        """Line and column of a character of `sql` that a server names, counted from 1; its line if it names none."""
        if not position or not self.places:
            return str(self.line)
        at = int(position) - 1
        offset, line, column = self.places[bisect.bisect_right(self.places, at, key=lambda part: part[0]) - 1]
        before, newline, last = self.sql[offset:at].rpartition("\n")
        return f"{line + before.count(newline) + 1}:{len(last) + 1}" if newline else f"{line}:{column + len(last)}"

    @property
    def copies(self) -> bool:
        return _COPY.match(self.sql, self.first) is not None

    @property
    def sets(self) -> bool:
        """Whether it gives a setting of the session another value, judging by its text."""
        return _SETTING.match(self.sql, self.first) is not None

    @property
    def may_allow_writes(self) -> bool:
        """Whether it gives the setting that forbids writes a value, and not plainly `on`."""
        return self.sets and "transaction_read_only" in self.sql.lower() and not _READ_ONLY.match(self.sql, self.first)

    @property
    def begins_transaction(self) -> bool:
        return _BEGINNING.match(self.sql, self.first) is not None

    @property
    def changes_transaction(self) -> bool:
        """Whether it begins or ends a transaction, or a part of one."""
        return _TRANSACTION.match(self.sql, self.first) is not None


@dataclass(frozen=True)
class Set:
    name: str
    value: Expression
    line: int


@dataclass(frozen=True)
class Sleep:
    time: Expression
    unit_s: float
    line: int


@dataclass(frozen=True)
class Jump:
    """Go on with the step of that number, unless a condition holds."""

    unless: Expression | None
    to: int
    line: int


@dataclass(frozen=True)
class Pipeline:
    """The statements between `start` and `end` are sent without waiting for answers."""

    does: Literal["start", "sync", "end"]
    line: int


@dataclass(frozen=True)
class ValuesFrom:
    """`-- values id from SELECT …`: every run of the script takes one row of the answer at random."""

    names: tuple[str, ...]
    query: str
    line: int
    column: int
    """Where the query begins."""
    rows: tuple[tuple[Value, ...], ...] = ()
    """What a server answered, once it was asked."""


Step = Statement | Set | Sleep | Jump | Pipeline | ValuesFrom


@dataclass(frozen=True)
class Script:
    """A script that was read without a problem. `name` is what reports call it: its file's name."""

    name: str
    steps: tuple[Step, ...]
    uses: frozenset[str] = frozenset()
    """Names of variables that it reads."""

    is_marked: bool = False
    """Whether a comment says that it writes, whatever servers say of its statements."""

    text: str = ""

    @property
    def sleeps_s(self) -> float:
        """The sum of its constant sleeps outside branches, or the longest constant sleep if that is more."""
        rests = {
            i: double(step.time.value) * step.unit_s
            for i, step in enumerate(self.steps)
            if isinstance(step, Sleep) and isinstance(step.time, Constant)
        }
        jumps = [(i, step.to) for i, step in enumerate(self.steps) if isinstance(step, Jump)]
        always = (rest for i, rest in rests.items() if not any(begin < i < end for begin, end in jumps))
        return max(sum(always), *rests.values(), 0.0)

    @property
    def statements(self) -> list[Statement]:
        return [step for step in self.steps if isinstance(step, Statement)]
