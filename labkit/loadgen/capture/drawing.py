"""The lines of a script that give a statement its values: those of the log, or those that ANALYZE has noted.

pgbench's variables hold only numbers. Where a plan may depend on the value (a bound, a limit, one of a few values), the
statement is written out for each, in branches of \\if. Where it hardly does (one of many keys, or what is stored), the
statement has an array, and a variable picks from it. That is a subquery: a prepared scan would otherwise pick anew for
each row, which takes ten times as long.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

from labkit._internal.units import count
from labkit.loadgen.capture import columns, passwords
from labkit.loadgen.capture.columns import ColumnFinder, ParameterUse
from labkit.loadgen.capture.server import Catalogue, KnownColumn
from labkit.loadgen.capture.shapes import (
    HOLE,
    NUMBER,
    SQUASHED,
    CountedStatement,
    Unusable,
    filled,
    harmless,
    is_unknown,
    quoted,
    unquoted,
)
from labkit.loadgen.workloads.script.reading import AUTOMATIC

MOST_BRANCHES: Final = 20
"""Every connection prepares each of them."""
_MOST_VARIABLES: Final = 250  # pgbench -M prepared takes 255
_LONGEST_LIST: Final = 10
_BOUNDS: Final = 101  # as ANALYZE usually notes: a range has about a hundredth of the rows
_WHOLE: Final = r"-?\d{1,18}"
_DENSE: Final = 0.8
"""If a column has this share of all whole numbers between its least and its greatest, any of them may be drawn."""
_HIGHEST: Final = {"smallint": 2**15 - 1, "integer": 2**31 - 1, "bigint": 2**62}
_BY_CATEGORY: Final = {"N": "1", "S": "'x'", "B": "false", "D": "now()", "A": "'{}'", "T": "'1 s'"}
_BY_TYPE: Final = {"json": "'{}'", "jsonb": "'{}'", "uuid": "gen_random_uuid()", "bytea": "''"}
_BY_WORDS: Final = {
    r"date_trunc\s*\(": ("'day'", "The unit of date_trunc()"),
    r"at\s+time\s+zone": ("'UTC'", "Its time zone"),
    r"escape": ("''", "Its ESCAPE"),
}
"""What stands before a hidden constant; a guess, and of what."""
_NO_VALUE: Final = "a constant is hidden, and no column suggests a value; a log has it"
_NO_STATISTICS: Final = (
    "pg_stats shows no values of a column: it needs ANALYZE, two rows, and GRANT SELECT on the table"
)


@dataclass
class DrawnStatement:
    """`lines` are the script. `guesses` say what is not known of production, `remarks` what else a reader needs."""

    lines: list[str] = field(default_factory=list)
    guesses: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


def opened(counted: CountedStatement) -> tuple[str, list[int]]:
    """The statement with $1, $2, … where its constants differ or are unknown, and which holes those are."""
    samples = counted.samples or [counted.first]
    holes = [at for at, one in enumerate(samples[0]) if is_unknown(one) or any(each[at] != one for each in samples)]
    numbers = {at: f"${number}" for number, at in enumerate(holes, 1)}
    shape = columns.with_casts(counted.shape, numbers)
    return filled(shape, [numbers.get(at, one) for at, one in enumerate(samples[0])]), holes


class ValueDrawer:
    """Writes one statement. Raises Unusable."""

    def __init__(self, counted: CountedStatement, catalogue: Catalogue | None, most_values: int) -> None:
        self._catalogue, self._most = catalogue, most_values
        self._drawn, self._names = DrawnStatement(), Counter(AUTOMATIC)
        self._counted = counted if counted.samples else self._by_words(counted)
        sql, self._holes = opened(self._counted)
        self._tree = columns.parsed(sql)
        uses = ColumnFinder(catalogue).uses(self._tree) if self._tree else {}
        self._uses = {at: uses[number] for number, at in enumerate(self._holes, 1) if number in uses}
        self._choices: list[list[str]] = []
        self._shape = self._without_conflicts(counted.shape)

    def drawn(self) -> DrawnStatement:
        if self._counted.samples:
            self._from_log(self._counted.samples)
        else:
            self._from_statistics(self._counted.first)
        self._drawn.guesses = [*dict.fromkeys(self._drawn.guesses)]
        self._drawn.remarks = [*dict.fromkeys(self._drawn.remarks)]
        return self._drawn

    def _statement(self, constants: Sequence[str], changed: Mapping[int, str]) -> str:
        written = [changed.get(at) or harmless(one) for at, one in enumerate(constants)]
        return re.sub(r"[ \t]+\n", "\n", filled(self._shape, written)) + ";"

    def _variable(self, name: str, expression: str) -> str:
        name = re.sub(r"^(?=\d|$)", "v", re.sub(r"\W+", "_", name.lower(), flags=re.ASCII).strip("_"))
        while self._names[name]:
            self._names[name] += 1
            name = f"{name}_{self._names[name] - 1}"
        self._names[name] += 1
        self._drawn.lines.append(f"\\set {name} {expression}")
        return f":{name}"

    def _without_conflicts(self, shape: str) -> str:
        """A key that is inserted twice would end pgbench's client."""
        if not re.match(r"(?i)insert\b", shape) or re.search(r"(?i)\bon\s+conflict\b", shape):
            return shape
        if self._catalogue and self._tree:
            target = self._catalogue.relation(*columns.tables(self._tree)[0])
            keys = [name for name, column in target.columns.items() if column.is_unique]
            listed = re.match(r"(?is)[^(]*?\(([^)]*)\)\s*(?:values|select|overriding)\b", shape)
            names = re.findall(r"[\w$]+", listed[1].lower()) if listed else None
            if not any(names is None or key.lower() in names for key in keys):
                return shape
        self._drawn.remarks.append("ON CONFLICT DO NOTHING was added: a key that is there already inserts no row.")
        returning = re.search(r"(?i)\sreturning\b", shape)
        at = returning.start() if returning else len(shape)
        return f"{shape[:at]} ON CONFLICT DO NOTHING{shape[at:]}"

    def _new_key(self, use: ParameterUse | None) -> str | None:
        """For a unique column, a value that it hardly has yet."""
        column = use.column if use and use.use == "stored" else None
        if not column or not column.is_unique or column.refers or not self._catalogue:
            return None
        if re.search(r"(?i)\bon\s+conflict\b", self._counted.shape):
            return None  # the application expects keys that are there
        if column.type in _HIGHEST:
            highest = _HIGHEST[column.type]
            new = self._variable(f"new_{column.name}", f"random({highest // 2}, {highest})")
        elif column.type == "uuid":
            new = "gen_random_uuid()"
        elif column.category == "S":
            new = f"left(md5(random()::text), {min(column.longest or 32, 32)})"
        else:
            return None
        self._drawn.guesses.append(f"{column} is part of a unique key, and gets new random values.")
        return new

    # -- the log's values -------------------------------------------------------------------------------------

    def _from_log(self, samples: Sequence[tuple[str, ...]]) -> None:
        """The values of one call stay together: calls that need the same constants share a branch."""
        fits = len(self._holes) <= _MOST_VARIABLES
        new = {at: key for at in self._holes if fits and (key := self._new_key(self._uses.get(at)))}
        holes = [at for at in self._holes if at not in new]
        types = {at: type_ for at in holes if fits and (type_ := self._type(at, [each[at] for each in samples]))}
        groups: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
        for sample in Random(0).sample(samples, len(samples)):
            written = tuple(sample[at] for at in holes if at not in types)
            if written not in groups and len(groups) == MOST_BRANCHES:
                break
            groups.setdefault(written, []).append(sample)
        kept = sum(map(len, groups.values()))
        call = self._variable("call", f"random(1, {kept})") if holes else ""
        branches, first = [], 1
        for group in groups.values():
            differ = {at: type_ for at, type_ in types.items() if any(each[at] != group[0][at] for each in group)}
            picked = {
                at: _picked([unquoted(each[at]) for each in group], type_, call, self._uses[at], first)
                for at, type_ in differ.items()
            }
            first += len(group)
            branches.append((f"{call} <= {first - 1}", self._statement(group[0], new | picked)))
        self._branch(branches)
        if holes:
            self._drawn.remarks.append(f"It has the values of {kept:,} of these calls, chosen at random.")

    def _branch(self, branches: Sequence[tuple[str, str]]) -> None:
        """Write the statements, each under its condition."""
        if len(branches) == 1:
            self._drawn.lines.append(branches[0][1])
            return
        for number, (condition, statement) in enumerate(branches):
            self._drawn.lines += [f"\\{'elif' if number else 'if'} {condition}", statement]
        self._drawn.lines.append("\\endif")

    def _type(self, at: int, constants: Sequence[str]) -> str | None:
        """That of an array which can stand in the place of these constants."""
        use, written = self._uses.get(at), [each for each in constants if each != "NULL"]
        values = [value for each in written if (value := unquoted(each)) is not None]
        if not use or len(values) < len(written) or not _may_be_picked(use, len(set(values))):
            return None
        if all(re.fullmatch(_WHOLE, each) for each in written):
            return "integer" if all(abs(int(each)) < 2**31 for each in written) else "bigint"
        if all(re.fullmatch(f"-?{NUMBER}", each) for each in written):
            return "numeric"
        if not use.column or use.is_cast or (use.use == "step" and use.column.category != "N"):
            return None
        # A client may send a fraction, or a bigint, where the column is an integer.
        highest = _HIGHEST.get(use.column.type)
        if highest and not all(re.fullmatch(_WHOLE, each) and abs(int(each)) <= highest for each in values):
            return None
        return use.column.type

    # -- the values of the statistics ---------------------------------------------------------------------------

    def _by_words(self, counted: CountedStatement) -> CountedStatement:
        """GROUP BY may still show the constant that is hidden in the list of columns, and the two must be the same."""
        tree = columns.parsed(opened(counted)[0])
        if not tree or columns.changes_old_rows(tree):
            return counted
        guessed: dict[str, str] = {}
        for words, (usual, what) in _BY_WORDS.items():
            pieces = zip(counted.shape.split(HOLE), counted.first, strict=False)
            found = {one for before, one in pieces if re.search(rf"(?i)\b{words}\s*$", before)}
            hidden = {*filter(is_unknown, found)}
            if hidden and len(shown := found - hidden) <= 1:
                guessed |= dict.fromkeys(hidden, self._guess(min(shown, default=usual), what))
        return replace(counted, first=tuple(guessed.get(one, one) for one in counted.first))

    def _from_statistics(self, constants: Sequence[str]) -> None:
        if self._holes and not self._catalogue:
            raise Unusable("the log has no values for its parameters; see log_parameter_max_length, or name a server")
        if self._holes and not self._tree:
            raise Unusable("labkit cannot parse it, and so finds no values; a log has them")
        if len(self._holes) > _MOST_VARIABLES:
            raise Unusable(f"more than {_MOST_VARIABLES} parameters; a log has their values")
        limiting = {each.use for each in self._uses.values()} - {"stored", "step", "shown"}
        if limiting in ({"from"}, {"to"}) and self._tree and columns.changes_old_rows(self._tree):
            raise Unusable("it changes all rows beyond a hidden bound, and a guess could hit all; a log has the bound")
        # A parameter may stand twice, as in `$1 IS NULL OR a = $1`: the place with a column decides.
        values: dict[str, str] = {}
        for at in sorted(self._uses, key=lambda at: (self._uses[at].column is None, at)):
            if constants[at] not in values:
                times = self._length if constants[at].endswith(SQUASHED) else 1
                values[constants[at]] = ", ".join(self._value(self._uses[at]) for _ in range(times))
        if any(constants[at] not in values for at in self._holes):
            raise Unusable(_NO_VALUE)
        self._shape = columns.with_casts(self._shape, self._holes)
        statement = self._statement(constants, {at: values[constants[at]] for at in self._holes})
        most = max(map(len, self._choices), default=1)
        choice = self._variable("choice", f"random(1, {most})") if most > 1 else ""
        parts = statement.split(HOLE)  # every other one is the number of a list of choices

        def written(number: int) -> str:
            chosen = [each[number % len(each)] for each in self._choices]
            return "".join(chosen[int(part)] if at % 2 else part for at, part in enumerate(parts))

        self._branch([(f"{choice} = {number + 1}", written(number)) for number in range(most)])

    def _one_of(self, values: Sequence[str], column: KnownColumn) -> str:
        """Stands for a value that each branch has as a constant."""
        is_plain = column.category == "N" and all(re.fullmatch(NUMBER, each) for each in values)
        self._choices.append([each if is_plain else harmless(quoted(each)) for each in values])
        return f"{HOLE}{len(self._choices) - 1}{HOLE}"

    @property
    def _rows(self) -> int:
        return math.ceil((self._counted.rows or 0) / self._counted.calls)

    @property
    def _length(self) -> int:
        length = min(max(self._rows, 2), _LONGEST_LIST)
        self._drawn.guesses.append(f"The length of its list is not known; it has {length} values here.")
        return length

    def _guess(self, value: str, what: str) -> str:
        self._drawn.guesses.append(f"{what} is not known; it is {value} here.")
        return value

    def _value(self, use: ParameterUse) -> str:
        column = use.column
        if use.use == "limit":
            return self._guess(str(max(self._rows, 1) if self._counted.rows is not None else 10), "Its LIMIT")
        if use.use == "offset":
            return self._guess("0", "Its OFFSET")
        if use.use == "shown" and not use.is_cast:
            return self._guess("'1'", "A constant in its answer")
        if use.use == "span":
            return self._guess("'1 day'", "Its span of time") + ("" if use.is_cast else "::interval")
        if use.use == "wild":
            return self._guess("'%'", "What is joined to its pattern")
        if not column or column.category != {"step": "N", "pattern": "S"}.get(use.use, column.category):
            raise Unusable(_NO_VALUE)
        if use.use == "step":
            return self._guess("1", f"What is added to {column}, or taken from it,")
        if use.use == "array":
            return f"ARRAY[{', '.join(self._value(ParameterUse('element', column)) for _ in range(self._length))}]"
        if use.use == "element":  # in an ARRAY a parameter would be a text, and a lone subquery in IN a join
            return f"{self._of_column(use, column)}::{column.type}"
        return self._new_key(use) or self._of_column(use, column)

    def _of_column(self, use: ParameterUse, column: KnownColumn) -> str:
        assert self._catalogue is not None
        values, distinct = self._catalogue.values(column)
        if not values:
            usual = _BY_TYPE.get(column.type) or _BY_CATEGORY.get(column.category)
            if use.use != "stored" or column.refers or not usual:
                raise Unusable(_NO_STATISTICS)
            return self._guess(usual, f"What is stored in {column}")
        if passwords.is_secret(column.name) and column.category not in "BDENT":
            self._drawn.guesses.append(passwords.ZEROS)
            return passwords.zeros(values[0])
        if column.category == "N" and all(re.fullmatch(f"-?{NUMBER}", each) for each in values):
            values = sorted(values, key=float)
        if use.use == "pattern":
            guess = f"Its pattern is not known; here a value of {column}, then %. With % in front it may cost far more."
            self._drawn.guesses.append(guess)
            return self._one_of([f"{each}%" for each in _spread(values, min(self._most, MOST_BRANCHES))], column)
        if use.use in ("from", "to"):
            # Both ends of a range are neighbours, so that it is neither empty nor half of the table.
            self._drawn.guesses.append(f"Its range of {column} is not known; the bounds are values of pg_stats.")
            values = _spread(values, _BOUNDS)
            ends = (values[:-1] if use.use == "from" else values[1:]) or values
            return self._one_of(_spread(ends, min(self._most, MOST_BRANCHES)), column)
        if column.type in _HIGHEST and len(values) > 1:
            span = int(values[-1]) - int(values[0]) + 1
            may_miss = len(values) >= 100 and not (use.use == "stored" and column.refers)
            if len(values) == span or (may_miss and distinct >= _DENSE * span):
                return self._variable(column.name, f"random({values[0]}, {values[-1]})")
        values = _spread(values, self._most)
        self._drawn.remarks.append(f"{column}: {count(len(values), 'value')} from pg_stats.")
        if use.use in ("equal", "element") and len(values) <= MOST_BRANCHES:
            self._drawn.guesses.append(f"It looks for common values of {column}; yours may match far fewer rows.")
        if len(values) == 1 or not _may_be_picked(use, len(values)):
            # Those of a list begin at different places, or a branch would have one value several times.
            turn = len(self._choices) % len(values) if use.use == "element" else 0
            return self._one_of(values[turn:] + values[:turn], column)
        return _picked(values, column.type, self._variable(f"nth_{column.name}", f"random(1, {len(values)})"))


def _may_be_picked(use: ParameterUse, distinct: int) -> bool:
    """Whether the planner can do without the value."""
    return use.use in ("stored", "step", "shown") or (use.use in ("equal", "element") and distinct > MOST_BRANCHES)


def _spread(values: list[str], most: int) -> list[str]:
    """So many of them at most, from the first to the last."""
    if len(values) <= most:
        return values
    return [values[round(at * (len(values) - 1) / max(most - 1, 1))] for at in range(most)]


def _picked(
    values: Sequence[str | None], type_: str, variable: str, use: ParameterUse | None = None, first: int = 1
) -> str:
    """SQL for the value of that number; they are numbered from `first`."""
    bounds = f"[{first}:{first + len(values) - 1}]=" if first > 1 else ""
    array = harmless(quoted(bounds + "{" + ",".join(map(_element, values)) + "}"))
    if type_.endswith("[]"):  # there are no arrays of arrays
        return f"(SELECT ({array}::text[])[{variable}]::{type_})"
    return f"(SELECT ({array}::{type_}[])[{variable}])" + (f"::{type_}" if use and use.use == "element" else "")


def _element(value: str | None) -> str:
    if value is None:
        return "NULL"
    if re.fullmatch(r"[\w.@+-]+", value, re.ASCII) and value.upper() != "NULL":
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
