r"""Generates the script lines that supply a captured statement with values, sampled from the log or from pg_stats.

pgbench's \set cannot assign text, so values other than numbers are written into the SQL, in one of two ways:

- If the query plan may depend on the value (a bound, a limit, one of a few values), the statement is repeated in the
  branches of an \if, once per value.
- Otherwise (one of many keys, or a value to store), the statement contains an array of the values, and a variable
  selects one element. The array lookup is wrapped in a subquery. Without the subquery, a prepared statement would
  repeat the lookup for every scanned row, which takes ten times as long.

Passwords, tokens and keys in the scripts are redacted. They are recognised only by column or function name.
"""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

from sqlglot import exp

from labkit._internal.number_formatting import format_quantity
from labkit._internal.secret_masking import SECRET_COLUMN
from labkit.importers.capture import sql_analysis
from labkit.importers.capture.normalization import (
    NUMBER,
    PLACEHOLDER,
    SQUASHED_LIST_SUFFIX,
    StatementTotals,
    UnusableStatement,
    escape_for_pgbench,
    fill_placeholders,
    is_parameter,
    quote_literal,
    unquote_literal,
)
from labkit.importers.capture.server_catalogue import ColumnInfo, ServerCatalogue
from labkit.importers.capture.sql_analysis import ColumnResolver, ParameterUse
from labkit.loadgen.workloads.script.parser import AUTOMATIC_VARIABLES

MAX_BRANCHES: Final = 20
"""The limit on a script's \\if branches, because every connection prepares each of them."""
_MAX_VARIABLES: Final = 250  # pgbench -M prepared allows 255 parameters in a statement
_MAX_LIST_LENGTH: Final = 10
_HISTOGRAM_BOUNDS: Final = 101  # as many as ANALYZE stores by default, so each bucket has about 1 % of the rows
_INTEGER: Final = r"-?\d{1,18}"
_DENSE_SHARE: Final = 0.8
"""If an integer column's values fill at least this share of their range, sample from the whole range."""
_MAX_BY_INTEGER_TYPE: Final = {"smallint": 2**15 - 1, "integer": 2**31 - 1, "bigint": 2**62}
_DEFAULT_BY_CATEGORY: Final = {"N": "1", "S": "'x'", "B": "false", "D": "now()", "A": "'{}'", "T": "'1 s'"}
_DEFAULT_BY_TYPE: Final = {"json": "'{}'", "jsonb": "'{}'", "uuid": "gen_random_uuid()", "bytea": "''"}
_GUESS_BY_KEYWORD: Final = {
    r"date_trunc\s*\(": ("'day'", "The unit of date_trunc()"),
    r"at\s+time\s+zone": ("'UTC'", "The time zone"),
    r"escape": ("''", "The ESCAPE character"),
}
"""Guesses for constants that pg_stat_statements replaces with $n: {regex for preceding SQL: (guess, description)}."""
_NO_VALUE: Final = "pg_stat_statements hides a constant, and no column has a value to use for it; capture from a log"
_NO_STATISTICS: Final = (
    "pg_stats shows no values of a column: it needs ANALYZE, two rows, and GRANT SELECT on the table"
)

_PGCRYPTO_CALL: Final = re.compile(r'(?i)\b(?:crypt|hmac|(?:pgp_(?:sym|pub)_)?(?:en|de)crypt(?:_bytea|_iv)?)"?\s*\(')
_ARRAY_ELEMENT: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|[^,{}"]+')
REDACTION_NOTE: Final = "Values that may be a password, a token or a key were replaced with numbers from 0."


def is_secret_column(column: str) -> bool:
    return bool(SECRET_COLUMN.search(column))


def make_dummy_literal(value: str, number: int = 0) -> str:
    """Return an SQL literal to use in place of the secret `value`, in the same format: text, uuid, JSON or array.

    The dummy value is `number`, as in '7', so that different secrets can get different replacements.
    """

    def format_dummy_value(text: str) -> str:
        return str(number).zfill(32 if len(text) >= 32 else 1)

    if re.match(r'\{\s*"[^"]*"\s*:', value):
        return "'{}'"
    if value.startswith("{"):
        return "'{" + ",".join(map(format_dummy_value, _ARRAY_ELEMENT.findall(value))) + "}'"
    return f"'{format_dummy_value(value)}'"


def redact_secrets(totals: StatementTotals, catalogue: ServerCatalogue | None) -> StatementTotals:
    """Return the statement with its secrets replaced, or the same object if it has none. Raises UnusableStatement."""
    if _PGCRYPTO_CALL.search(totals.shape):
        raise UnusableStatement("the statement passes a password or a key to pgcrypto")
    calls = [totals.first_constants, *totals.samples]
    text_indexes = {index for index in range(len(totals.first_constants)) if any("'" in call[index] for call in calls)}
    if not text_indexes:
        return totals
    numbered = [f"${index + 1}" if index in text_indexes else "1" for index in range(len(totals.first_constants))]
    shape = sql_analysis.rewrite_typed_literals(totals.shape, text_indexes)
    tree = sql_analysis.parse_sql(fill_placeholders(shape, numbered))
    if not tree:
        if SECRET_COLUMN.search(totals.shape):
            raise UnusableStatement("the statement may contain a password, and labkit cannot parse it")
        return totals
    uses = sql_analysis.ColumnResolver(catalogue).classify_parameters(tree)
    secret = {number for number, use in uses.items() if use.column and is_secret_column(use.column.name)}
    parameters = tree.find_all(exp.Parameter) if SECRET_COLUMN.search(totals.shape) else ()
    secret |= {int(node.name) for node in parameters if node.name.isdecimal() and _touches_secret_column(node)}
    if not secret:
        return totals
    # Give each distinct secret its own dummy value, because its column may have a unique constraint.
    numbers: dict[int, dict[str, int]] = {n: {} for n in secret}

    def redact(n: int, constant: str) -> str:
        if n not in secret or "'" not in constant:
            return constant
        return make_dummy_literal(constant.partition("'")[2][:-1], numbers[n].setdefault(constant, len(numbers[n])))

    first, *samples = (tuple(redact(n, constant) for n, constant in enumerate(call, 1)) for call in calls)
    return replace(totals, first_constants=first, samples=samples)


def _touches_secret_column(node: exp.Expr) -> bool:
    """Return whether `node` is compared with or stored in a secret column, even as part of an expression."""
    insert = node.find_ancestor(exp.Insert)
    listed = insert.this.expressions if insert and isinstance(insert.this, exp.Schema | exp.Tuple) else []
    while parent := node.parent:
        if isinstance(parent, exp.Predicate | exp.Kwarg):
            columns = filter(_is_column, parent.find_all(exp.Identifier, exp.Var))
            return any(is_secret_column(column.name) for column in columns)
        if listed and isinstance(parent, exp.Tuple | exp.Select | exp.Unnest) and node.arg_key == "expressions":
            return any(is_secret_column(name.name) for name in listed[node.index :][:1])
        node = parent
    return False


def _is_column(name: exp.Expr) -> bool:
    """Return whether an identifier is a column name. In `token.id`, `id` is a column name but `token` is not."""
    return name.arg_key == "this" and isinstance(name.parent, exp.Column | exp.Kwarg)


@dataclass
class ScriptBody:
    """The lines of a script, with notes for its header: `guesses` about production values, and other `remarks`."""

    lines: list[str] = field(default_factory=list)
    guesses: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


def parameterize_statement(totals: StatementTotals) -> tuple[str, list[int]]:
    """Return the SQL with $1, $2, … for the constants that vary or are unknown, and the indexes of those constants."""
    samples = totals.samples or [totals.first_constants]
    positions = [
        index
        for index, constant in enumerate(samples[0])
        if is_parameter(constant) or any(sample[index] != constant for sample in samples)
    ]
    numbers = {index: f"${number}" for number, index in enumerate(positions, 1)}
    shape = sql_analysis.rewrite_typed_literals(totals.shape, numbers)
    constants = [numbers.get(index, constant) for index, constant in enumerate(samples[0])]
    return fill_placeholders(shape, constants), positions


class ScriptBodyBuilder:
    """Builds the script body for one captured statement. Raises UnusableStatement."""

    def __init__(self, totals: StatementTotals, catalogue: ServerCatalogue | None, max_values: int) -> None:
        self._catalogue, self._max_values = catalogue, max_values
        self._body, self._names = ScriptBody(), Counter(AUTOMATIC_VARIABLES)
        self._totals = totals if totals.samples else self._guess_hidden_constants(totals)
        sql, self._positions = parameterize_statement(self._totals)
        self._tree = sql_analysis.parse_sql(sql)
        uses = ColumnResolver(catalogue).classify_parameters(self._tree) if self._tree else {}
        self._uses = {index: uses[number] for number, index in enumerate(self._positions, 1) if number in uses}
        self._choices: list[list[str]] = []
        self._shape = self._add_on_conflict(totals.shape)

    def build(self) -> ScriptBody:
        if self._totals.samples:
            self._build_from_log(self._totals.samples)
        else:
            self._build_from_statistics(self._totals.first_constants)
        self._body.guesses = [*dict.fromkeys(self._body.guesses)]
        self._body.remarks = [*dict.fromkeys(self._body.remarks)]
        return self._body

    def _render_statement(self, constants: Sequence[str], changed: Mapping[int, str]) -> str:
        literals = [changed.get(index) or escape_for_pgbench(constant) for index, constant in enumerate(constants)]
        return re.sub(r"[ \t]+\n", "\n", fill_placeholders(self._shape, literals)) + ";"

    def _add_variable(self, name: str, expression: str) -> str:
        name = re.sub(r"^(?=\d|$)", "v", re.sub(r"\W+", "_", name.lower(), flags=re.ASCII).strip("_"))
        while self._names[name]:
            self._names[name] += 1
            name = f"{name}_{self._names[name] - 1}"
        self._names[name] += 1
        self._body.lines.append(f"\\set {name} {expression}")
        return f":{name}"

    def _add_on_conflict(self, shape: str) -> str:
        """Add ON CONFLICT DO NOTHING to an INSERT if needed, because a duplicate key would abort the pgbench client."""
        if not re.match(r"(?i)insert\b", shape) or re.search(r"(?i)\bon\s+conflict\b", shape):
            return shape
        if self._catalogue and self._tree:
            target = self._catalogue.relation(*sql_analysis.find_referenced_tables(self._tree)[0])
            keys = [name for name, column in target.columns.items() if column.is_unique]
            listed = re.match(r"(?is)[^(]*?\(([^)]*)\)\s*(?:values|select|overriding)\b", shape)
            names = re.findall(r"[\w$]+", listed[1].lower()) if listed else None
            if not any(names is None or key.lower() in names for key in keys):
                return shape
        self._body.remarks.append("ON CONFLICT DO NOTHING was added: an existing key inserts no row.")
        returning = re.search(r"(?i)\sreturning\b", shape)
        index = returning.start() if returning else len(shape)
        return f"{shape[:index]} ON CONFLICT DO NOTHING{shape[index:]}"

    def _generate_unique_key_sql(self, use: ParameterUse | None) -> str | None:
        """Return SQL for a random, probably unused key if the parameter is stored in a unique column, else None."""
        column = use.column if use and use.kind == "stored" else None
        if not column or not column.is_unique or column.is_foreign_key or not self._catalogue:
            return None
        if re.search(r"(?i)\bon\s+conflict\b", self._totals.shape):
            return None  # the application's upsert is meant to hit existing keys, so keep its values
        if column.type in _MAX_BY_INTEGER_TYPE:
            highest = _MAX_BY_INTEGER_TYPE[column.type]
            key_sql = self._add_variable(f"new_{column.name}", f"random({highest // 2}, {highest})")
        elif column.type == "uuid":
            key_sql = "gen_random_uuid()"
        elif column.category == "S":
            key_sql = f"left(md5(random()::text), {min(column.max_length or 32, 32)})"
        else:
            return None
        self._body.guesses.append(f"{column} is part of a unique key, and gets new random values.")
        return key_sql

    # -- values from the log ----------------------------------------------------------------------------------

    def _build_from_log(self, samples: Sequence[tuple[str, ...]]) -> None:
        """Build the script from logged values, so that each execution uses the values of one logged call.

        Values that may affect the query plan are written as literals, with one \\if branch per combination. The other
        values are selected from arrays in the SQL text.
        """
        within_limit = len(self._positions) <= _MAX_VARIABLES
        unique_keys = {
            index: key
            for index in self._positions
            if within_limit and (key := self._generate_unique_key_sql(self._uses.get(index)))
        }
        positions = [index for index in self._positions if index not in unique_keys]
        types = {
            index: type_
            for index in positions
            if within_limit and (type_ := self._choose_array_element_type(index, [sample[index] for sample in samples]))
        }
        groups: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
        for sample in Random(0).sample(samples, len(samples)):
            inlined = tuple(sample[index] for index in positions if index not in types)
            if inlined not in groups and len(groups) == MAX_BRANCHES:
                break
            groups.setdefault(inlined, []).append(sample)
        kept_calls = sum(map(len, groups.values()))
        call = self._add_variable("call", f"random(1, {kept_calls})") if positions else ""
        branches, first = [], 1
        for group in groups.values():
            lookups = {}
            for index, type_ in types.items():
                if any(sample[index] != group[0][index] for sample in group):
                    values = [unquote_literal(sample[index]) for sample in group]
                    lookups[index] = _build_array_lookup(values, type_, call, self._uses[index], first)
            first += len(group)
            branches.append((f"{call} <= {first - 1}", self._render_statement(group[0], unique_keys | lookups)))
        self._add_branches(branches)
        if positions:
            self._body.remarks.append(f"The script has the values of {kept_calls:,} of these calls, chosen at random.")

    def _add_branches(self, branches: Sequence[tuple[str, str]]) -> None:
        """Append (condition, statement) pairs as the branches of an \\if, or a single statement on its own."""
        if len(branches) == 1:
            self._body.lines.append(branches[0][1])
            return
        for number, (condition, statement) in enumerate(branches):
            self._body.lines += [f"\\{'elif' if number else 'if'} {condition}", statement]
        self._body.lines.append("\\endif")

    def _choose_array_element_type(self, index: int, constants: Sequence[str]) -> str | None:
        """Return the element type for an array of these constants, or None if they must be inlined."""
        use, literals = self._uses.get(index), [constant for constant in constants if constant != "NULL"]
        values = [value for constant in literals if (value := unquote_literal(constant)) is not None]
        if not use or len(values) < len(literals) or not _allows_array_lookup(use, len(set(values))):
            return None
        if all(re.fullmatch(_INTEGER, constant) for constant in literals):
            return "integer" if all(abs(int(constant)) < 2**31 for constant in literals) else "bigint"
        if all(re.fullmatch(f"-?{NUMBER}", constant) for constant in literals):
            return "numeric"
        if not use.column or use.is_cast or (use.kind == "step" and use.column.category != "N"):
            return None
        # Do not use an integer column's type if the client sent a fraction, or a number that is too large for it.
        highest = _MAX_BY_INTEGER_TYPE.get(use.column.type)
        if highest and not all(re.fullmatch(_INTEGER, value) and abs(int(value)) <= highest for value in values):
            return None
        return use.column.type

    # -- values from pg_stats ---------------------------------------------------------------------------------

    def _guess_hidden_constants(self, totals: StatementTotals) -> StatementTotals:
        """Guess the constants that pg_stat_statements hides as $n after known keywords, as in `date_trunc($1, …)`.

        pg_stat_statements may hide a constant in the select list, but show the same constant in GROUP BY. The two must
        match, so a constant that is shown after the same keyword is preferred to the default guess.
        """
        tree = sql_analysis.parse_sql(parameterize_statement(totals)[0])
        if not tree or sql_analysis.modifies_existing_rows(tree):
            return totals
        guessed: dict[str, str] = {}
        for keyword_pattern, (default, description) in _GUESS_BY_KEYWORD.items():
            pieces = zip(totals.shape.split(PLACEHOLDER), totals.first_constants, strict=False)
            constants = {constant for before, constant in pieces if re.search(rf"(?i)\b{keyword_pattern}\s*$", before)}
            hidden = {*filter(is_parameter, constants)}
            if hidden and len(visible := constants - hidden) <= 1:
                guessed |= dict.fromkeys(hidden, self._record_guess(min(visible, default=default), description))
        return replace(
            totals, first_constants=tuple(guessed.get(constant, constant) for constant in totals.first_constants)
        )

    def _build_from_statistics(self, constants: Sequence[str]) -> None:
        if self._positions and not self._catalogue:
            raise UnusableStatement(
                "the log has no values for its parameters; see log_parameter_max_length, or specify a server"
            )
        if self._positions and not self._tree:
            raise UnusableStatement("labkit cannot parse the statement and finds no values; capture from a log")
        if len(self._positions) > _MAX_VARIABLES:
            raise UnusableStatement(f"more than {_MAX_VARIABLES} parameters; capture their values from a log")
        limiting = {use.kind for use in self._uses.values()} - {"stored", "step", "shown"}
        if limiting in ({"from"}, {"to"}) and self._tree and sql_analysis.modifies_existing_rows(self._tree):
            raise UnusableStatement(
                "the statement changes all rows beyond a hidden bound, which is unsafe to guess; capture from a log"
            )
        # A parameter may occur twice, as in `$1 IS NULL OR a = $1`. Choose a value that suits the column (`a`).
        values: dict[str, str] = {}
        for index in sorted(self._uses, key=lambda index: (self._uses[index].column is None, index)):
            if constants[index] not in values:
                times = self._guessed_list_length if constants[index].endswith(SQUASHED_LIST_SUFFIX) else 1
                chosen_values = [self._choose_value_for_parameter(self._uses[index]) for _ in range(times)]
                values[constants[index]] = ", ".join(chosen_values)
        if any(constants[index] not in values for index in self._positions):
            raise UnusableStatement(_NO_VALUE)
        self._shape = sql_analysis.rewrite_typed_literals(self._shape, self._positions)
        statement = self._render_statement(constants, {index: values[constants[index]] for index in self._positions})
        branch_count = max(map(len, self._choices), default=1)
        choice = self._add_variable("choice", f"random(1, {branch_count})") if branch_count > 1 else ""
        parts = statement.split(PLACEHOLDER)  # SQL text alternates with indexes into self._choices

        def render_branch(number: int) -> str:
            chosen = [choices[number % len(choices)] for choices in self._choices]
            return "".join(chosen[int(part)] if index % 2 else part for index, part in enumerate(parts))

        self._add_branches([(f"{choice} = {number + 1}", render_branch(number)) for number in range(branch_count)])

    def _add_per_branch_values(self, values: Sequence[str], column: ColumnInfo) -> str:
        """Store a parameter's values, one for each \\if branch. Return the placeholder that marks it in the SQL."""
        is_plain = column.category == "N" and all(re.fullmatch(NUMBER, value) for value in values)
        self._choices.append([value if is_plain else escape_for_pgbench(quote_literal(value)) for value in values])
        return f"{PLACEHOLDER}{len(self._choices) - 1}{PLACEHOLDER}"

    @property
    def _rows_per_call(self) -> int:
        return math.ceil((self._totals.rows or 0) / self._totals.calls)

    @property
    def _guessed_list_length(self) -> int:
        length = min(max(self._rows_per_call, 2), _MAX_LIST_LENGTH)
        self._body.guesses.append(f"The length of the list is not known; it has {length} values here.")
        return length

    def _record_guess(self, value: str, description: str) -> str:
        self._body.guesses.append(f"{description} is not known; it is {value} here.")
        return value

    def _choose_value_for_parameter(self, use: ParameterUse) -> str:
        column = use.column
        if use.kind == "limit":
            limit = 10 if self._totals.rows is None else max(self._rows_per_call, 1)
            return self._record_guess(str(limit), "Its LIMIT")
        if use.kind == "offset":
            return self._record_guess("0", "Its OFFSET")
        if use.kind == "shown" and not use.is_cast:
            return self._record_guess("'1'", "A constant in the result")
        if use.kind == "span":
            return self._record_guess("'1 day'", "The time interval") + ("" if use.is_cast else "::interval")
        if use.kind == "wild":
            return self._record_guess("'%'", "The wildcard in the pattern")
        if not column or column.category != {"step": "N", "pattern": "S"}.get(use.kind, column.category):
            raise UnusableStatement(_NO_VALUE)
        if use.kind == "step":
            return self._record_guess("1", f"The amount added to or subtracted from {column}")
        if use.kind == "array":
            element_use = ParameterUse("element", column)
            elements = [self._choose_value_for_parameter(element_use) for _ in range(self._guessed_list_length)]
            return f"ARRAY[{', '.join(elements)}]"
        # Cast each list element. Without the cast, PostgreSQL would type a parameter in ARRAY[…] as text, and would
        # plan `IN ((SELECT …))` as a join.
        if use.kind == "element":
            return f"{self._choose_value_from_pg_stats(use, column)}::{column.type}"
        return self._generate_unique_key_sql(use) or self._choose_value_from_pg_stats(use, column)

    def _choose_value_from_pg_stats(self, use: ParameterUse, column: ColumnInfo) -> str:
        assert self._catalogue is not None
        values, distinct = self._catalogue.values(column)
        if not values:
            default = _DEFAULT_BY_TYPE.get(column.type) or _DEFAULT_BY_CATEGORY.get(column.category)
            if use.kind != "stored" or column.is_foreign_key or not default:
                raise UnusableStatement(_NO_STATISTICS)
            return self._record_guess(default, f"The value stored in {column}")
        if is_secret_column(column.name) and column.category not in "BDENT":
            self._body.guesses.append(REDACTION_NOTE)
            return make_dummy_literal(values[0])
        if column.category == "N" and all(re.fullmatch(f"-?{NUMBER}", value) for value in values):
            values = sorted(values, key=float)
        if use.kind == "pattern":
            guess = f"The pattern is not known; a value of {column} plus % is used. A leading % may cost far more."
            self._body.guesses.append(guess)
            patterns = [f"{value}%" for value in _pick_evenly_spaced(values, min(self._max_values, MAX_BRANCHES))]
            return self._add_per_branch_values(patterns, column)
        if use.kind in ("from", "to"):
            # For `a > $1 AND a < $2`, use two neighbouring bounds of the column's histogram. Independent choices could
            # select no rows, or half of the table.
            self._body.guesses.append(f"The range of {column} is not known; the bounds are values of pg_stats.")
            values = _pick_evenly_spaced(values, _HISTOGRAM_BOUNDS)
            ends = (values[:-1] if use.kind == "from" else values[1:]) or values
            return self._add_per_branch_values(_pick_evenly_spaced(ends, min(self._max_values, MAX_BRANCHES)), column)
        if column.type in _MAX_BY_INTEGER_TYPE and len(values) > 1:
            span = int(values[-1]) - int(values[0]) + 1
            may_miss = len(values) >= 100 and not (use.kind == "stored" and column.is_foreign_key)
            if len(values) == span or (may_miss and distinct >= _DENSE_SHARE * span):
                return self._add_variable(column.name, f"random({values[0]}, {values[-1]})")
        values = _pick_evenly_spaced(values, self._max_values)
        self._body.remarks.append(f"{column}: {format_quantity(len(values), 'value')} from pg_stats.")
        if use.kind in ("equal", "element") and len(values) <= MAX_BRANCHES:
            self._body.guesses.append(f"The script uses common values of {column}; yours may match far fewer rows.")
        if len(values) == 1 or not _allows_array_lookup(use, len(values)):
            # Start each element of an IN list at a different value. Otherwise a branch would have `IN (7, 7, 7)`.
            rotation = len(self._choices) % len(values) if use.kind == "element" else 0
            return self._add_per_branch_values(values[rotation:] + values[:rotation], column)
        variable = self._add_variable(f"nth_{column.name}", f"random(1, {len(values)})")
        return _build_array_lookup(values, column.type, variable)


def _allows_array_lookup(use: ParameterUse, distinct: int) -> bool:
    """Return whether a script may pick this parameter's value from an SQL array.

    The planner cannot see such a value, so this is allowed only where the query plan hardly depends on it.
    """
    return use.kind in ("stored", "step", "shown") or (use.kind in ("equal", "element") and distinct > MAX_BRANCHES)


def _pick_evenly_spaced(values: list[str], limit: int) -> list[str]:
    """Return at most `limit` evenly spaced values, from the first to the last."""
    if len(values) <= limit:
        return values
    return [values[round(index * (len(values) - 1) / max(limit - 1, 1))] for index in range(limit)]


def _build_array_lookup(
    values: Sequence[str | None], type_: str, variable: str, use: ParameterUse | None = None, first: int = 1
) -> str:
    """Return a subquery that picks one of `values`, such as `(SELECT ('{a,b}'::text[])[:n])`.

    `variable` is the script variable that holds the array index. The array's indexes start at `first`.
    """
    bounds = f"[{first}:{first + len(values) - 1}]=" if first > 1 else ""
    array = escape_for_pgbench(quote_literal(bounds + "{" + ",".join(map(_quote_array_element, values)) + "}"))
    if type_.endswith("[]"):  # PostgreSQL has no arrays of arrays, so store each array as text and cast it
        return f"(SELECT ({array}::text[])[{variable}]::{type_})"
    return f"(SELECT ({array}::{type_}[])[{variable}])" + (f"::{type_}" if use and use.kind == "element" else "")


def _quote_array_element(value: str | None) -> str:
    if value is None:
        return "NULL"
    if re.fullmatch(r"[\w.@+-]+", value, re.ASCII) and value.upper() != "NULL":
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
