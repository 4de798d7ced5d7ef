"""The lines of a script that give a statement its values: those of the log, or those that ANALYZE has noted.

pgbench's variables hold only numbers. So a list of values stands in the statement, as an array, and a variable picks
one. The server reduces that to a constant or a parameter, and plans as it does for the application.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from labkit.lab.capture import columns
from labkit.lab.capture.columns import ColumnFinder, ParameterUse
from labkit.lab.capture.server import Catalogue, KnownColumn
from labkit.lab.capture.shapes import (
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
from labkit.lab.workloads.script.reading import AUTOMATIC

MOST_BRANCHES: Final = 20
"""Every connection prepares each of them."""
_MOST_VARIABLES: Final = 250  # pgbench -M prepared takes 255
_LONGEST_LIST: Final = 10
_DENSE: Final = 0.8
"""If a column has this share of all whole numbers between its least and its greatest, any of them may be drawn."""
_HIGHEST: Final = {"smallint": 2**15 - 1, "integer": 2**31 - 1, "bigint": 2**62}
_BY_CATEGORY: Final = {"N": "1", "S": "'x'", "B": "false", "D": "now()", "A": "'{}'", "T": "'1 s'"}
_BY_TYPE: Final = {"json": "'{}'", "jsonb": "'{}'", "uuid": "gen_random_uuid()", "bytea": "''"}
_NO_VALUE: Final = "a constant is hidden, and no column suggests a value; a log has it"
_NO_STATISTICS: Final = "pg_stats shows no values of a column: run ANALYZE, or GRANT SELECT on the table"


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
        self._counted, self._catalogue, self._most = counted, catalogue, most_values
        self._drawn, self._names = DrawnStatement(), Counter(AUTOMATIC)
        sql, self._holes = opened(counted)
        self._tree = columns.parsed(sql)
        uses = ColumnFinder(catalogue).uses(self._tree) if self._tree else {}
        self._uses = {at: uses[number] for number, at in enumerate(self._holes, 1) if number in uses}
        self._ranges: dict[KnownColumn, str] = {}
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
        """The values of one call stay together."""
        fits = len(self._holes) <= _MOST_VARIABLES
        new = {at: key for at in self._holes if fits and (key := self._new_key(self._uses.get(at)))}
        lists = {at: self._logged(at, [each[at] for each in samples]) for at in self._holes if at not in new}
        if not lists:
            self._drawn.lines.append(self._statement(samples[0], new))
        elif fits and all(lists.values()):
            call = self._variable("call", f"random(1, {len(samples)})")
            picked = {at: _picked(*listed, call) for at, listed in lists.items() if listed}
            self._drawn.lines.append(self._statement(samples[0], new | picked))
        else:
            step = len(samples) / min(len(samples), MOST_BRANCHES)
            samples = [samples[int(step * number)] for number in range(min(len(samples), MOST_BRANCHES))]
            call = self._variable("call", f"random(1, {len(samples)})")
            for number, sample in enumerate(samples, 1):
                branch = "if" if number == 1 else "elif"
                self._drawn.lines += [f"\\{branch} {call} = {number}", self._statement(sample, new)]
            self._drawn.lines.append("\\endif")
        if lists:
            self._drawn.remarks.append(f"It has the values of {len(samples):,} of these calls, chosen at random.")

    def _logged(self, at: int, constants: Sequence[str]) -> tuple[list[str | None], str] | None:
        """Values and their type; None if an array cannot stand in their place."""
        use, values = self._uses.get(at), [unquoted(each) for each in constants]
        if not use or any(value is None and each != "NULL" for value, each in zip(values, constants, strict=True)):
            return None
        written = [each for each in constants if each != "NULL"]
        if all(re.fullmatch(r"-?\d{1,18}", each) for each in written):
            return values, "integer" if all(abs(int(each)) < 2**31 for each in written) else "bigint"
        if all(re.fullmatch(f"-?{NUMBER}", each) for each in written):
            return values, "numeric"
        if use.use in ("limit", "offset"):
            return values, "bigint"
        if not use.column or use.is_cast or (use.use == "step" and use.column.category != "N"):
            return None
        type_ = use.column.type + "[]" * (use.use == "array")
        # A client may send a fraction, or a bigint, where the column is an integer.
        highest = _HIGHEST.get(type_)
        if highest and not all(re.fullmatch(r"-?\d{1,18}", v) and abs(int(v)) <= highest for v in filter(None, values)):
            return None
        return values, type_

    # -- the values of the statistics ---------------------------------------------------------------------------

    def _from_statistics(self, constants: Sequence[str]) -> None:
        if self._holes and not self._catalogue:
            raise Unusable("the log has no values for its parameters; see log_parameter_max_length, or name a server")
        if self._holes and not self._tree:
            raise Unusable("labkit cannot parse it, and so finds no values; a log has them")
        if len(self._holes) > _MOST_VARIABLES:
            raise Unusable(f"more than {_MOST_VARIABLES} parameters; a log has their values")
        # A parameter may stand twice, as in `$1 IS NULL OR a = $1`: the place with a column decides.
        values: dict[str, str] = {}
        for at in sorted(self._uses, key=lambda at: (self._uses[at].column is None, at)):
            if constants[at] not in values:
                times = self._length if constants[at].endswith(SQUASHED) else 1
                values[constants[at]] = ", ".join(self._value(self._uses[at]) for _ in range(times))
        if any(constants[at] not in values for at in self._holes):
            raise Unusable(_NO_VALUE)
        self._shape = columns.with_casts(self._shape, self._holes)
        self._drawn.lines.append(self._statement(constants, {at: values[constants[at]] for at in self._holes}))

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
        if not column or (use.use == "step" and column.category != "N"):
            raise Unusable(_NO_VALUE)
        if use.use == "step":
            return self._guess("1", f"What is added to {column}, or taken from it,")
        if use.use == "array":
            return f"ARRAY[{', '.join(self._value(ParameterUse('element', column)) for _ in range(self._length))}]"
        if use.use == "element":  # pgbench -M prepared would make it a text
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
        if column.category == "N" and all(re.fullmatch(f"-?{NUMBER}", each) for each in values):
            values = sorted(values, key=float)
        if use.use in ("from", "to"):
            return self._bound(use, column, _spread(values, self._most + 1))
        if column.type in _HIGHEST and len(values) > 1:
            span = int(values[-1]) - int(values[0]) + 1
            may_miss = len(values) >= 100 and not (use.use == "stored" and column.refers)
            if len(values) == span or (may_miss and distinct >= _DENSE * span):
                return self._variable(column.name, f"random({values[0]}, {values[-1]})")
        values = _spread(values, self._most)
        self._drawn.remarks.append(f"{column}: {len(values):,} of about {max(distinct, len(values)):,.0f} values.")
        return _picked(values, column.type, self._variable(f"nth_{column.name}", f"random(1, {len(values)})"))

    def _bound(self, use: ParameterUse, column: KnownColumn, values: list[str]) -> str:
        """Both ends of a range are neighbours, so that it is neither empty nor half of the table."""
        lower, upper = values[:-1] or values, values[1:] or values
        if column not in self._ranges:
            self._ranges[column] = self._variable(f"nth_{column.name}", f"random(1, {len(lower)})")
        self._drawn.guesses.append(f"Its range of {column} is not known; the bounds are values of pg_stats.")
        return _picked(lower if use.use == "from" else upper, column.type, self._ranges[column])


def _spread(values: list[str], most: int) -> list[str]:
    """So many of them at most, from the first to the last."""
    if len(values) <= most:
        return values
    return [values[round(at * (len(values) - 1) / max(most - 1, 1))] for at in range(most)]


def _picked(values: Sequence[str | None], type_: str, variable: str) -> str:
    """SQL for the value of that number."""
    array = harmless(quoted("{" + ",".join(map(_element, values)) + "}"))
    if type_.endswith("[]"):  # there are no arrays of arrays
        return f"({array}::text[])[{variable}]::{type_}"
    return f"({array}::{type_}[])[{variable}]"


def _element(value: str | None) -> str:
    if value is None:
        return "NULL"
    if re.fullmatch(r"[\w.@+-]+", value, re.ASCII) and value.upper() != "NULL":
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
