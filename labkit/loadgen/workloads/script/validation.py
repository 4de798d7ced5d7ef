"""Validates scripts on the servers before a load: checks that each statement is accepted, and detects writes.

Every statement is prepared, then run once in a read-only transaction that is rolled back. Nothing is written, and the
server decides what counts as a write; labkit does not guess from the text. A `-- writes` comment marks a script as
writing even if no server reports a write.
"""

import dataclasses
import itertools
import re
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from psycopg import OperationalError, generators, pq

from labkit._internal.number_formatting import format_quantity
from labkit.clusters.node import Node
from labkit.clusters.replication.replica_lag import find_diverged_replicas
from labkit.clusters.sql import Connection
from labkit.errors import BadInput
from labkit.loadgen.workloads.script import parameter_types
from labkit.loadgen.workloads.script.evaluation import ExpressionCompiler, Variables
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.steps import ExpectedNotNull, Script, SetVariable, Statement, ValuesFromQuery
from labkit.loadgen.workloads.script.values import ScriptError, Value, decode_text, encode_parameter

MAX_VALUE_ROWS: Final = 1_000_000
_WRITE_SQLSTATES: Final = (b"25006", b"25001", b"2D000")
"""SQLSTATEs that reveal a write in a read-only transaction: an ordinary write, VACUUM, and a procedure that commits."""
_QUERY_CANCELED: Final = b"57014"
_TIMEOUT_SOURCES: Final = "timeout_s and the role's statement_timeout"
_LOCK_NOT_AVAILABLE: Final = b"55P03"
_LOCK_TIMEOUT_MS: Final = 1000
"""The lock_timeout. It is short because other sessions' statements queue behind one that waits for a lock."""
_WRITES_ALLOWED: Final = b"SELECT 'off' IN (current_setting('transaction_read_only'), \
current_setting('default_transaction_read_only'))"
_STATIC_ERROR_CLASSES: Final = (b"42", b"0A", b"3F")
"""SQLSTATE classes of errors that occur with any variable values: syntax or access, unsupported feature, bad schema."""
_UNRELATED_ERROR_CLASSES: Final = (b"34", b"40")
"""SQLSTATE classes for an unknown cursor and a transaction conflict. A valid statement may get them in a dry run."""
_MAX_REPLICA_SESSIONS: Final = 3
"""A recovery conflict usually cancels a dry run, but may terminate its session. Validation then opens another."""
_INTEGER_OIDS: Final = (20, 21, 23)  # OIDs of int8, int2, int4
_FLOAT_OIDS: Final = (700, 701)
_TEXT_OIDS: Final = (19, 25, 1042, 1043)
_SUBSTITUTE_VALUES: Final[dict[int, Value]] = {
    **dict.fromkeys(_INTEGER_OIDS, 1),
    **dict.fromkeys((*_FLOAT_OIDS, parameter_types.NUMERIC), 0.5),
}
"""Stand-in values by type OID. A \\gset variable gets one if its statement returns no row during validation."""
_TYPE_SAMPLES: Final = 100
"""The number of values generated for each script variable in order to infer its type."""
_PLACEHOLDER: Final = re.compile(r"%(\(\w+\))?s\b")  # %s or %(name)s
_PLACEHOLDER_ADVICE: Final = (
    "a script has variables, not placeholders: write :id, below a line that sets it, such as "
    "`\\set id random(1, 1000)` or `-- values id from SELECT id FROM users LIMIT 1000`"
)
_UNDEFINED_TABLE: Final = b"42P01"
_INVALID_COLUMN_REFERENCE: Final = b"42P10"
_TEXT_ONLY_TYPES: Final = b"SELECT oid FROM pg_type WHERE typsend = 0"
_SET_CONNECTION_CHECK: Final = "SET client_connection_check_interval = 500"
"""Makes the server abort a query within 500 ms of its client's disconnect. Some platforms lack this setting."""


@dataclasses.dataclass(frozen=True)
class ValidatedScripts:
    """Scripts that the servers accept. `write_reasons` says, for each script, why it counts as writing."""

    scripts: tuple[Script, ...]
    write_reasons: tuple[tuple[str, ...], ...]
    values: Mapping[tuple[str, int], Sequence[bytes | None]] = dataclasses.field(default_factory=dict)
    """The parameters with which each statement succeeded on the primary, by (script name, step index)."""

    @property
    def script_write_flags(self) -> tuple[bool, ...]:
        """For each script, whether it writes."""
        return tuple(map(bool, self.write_reasons))


def build_session_settings(connection: Connection, timeout_s: float, *, writes: bool) -> tuple[str, ...]:
    """Return the SET statements that start a script's session, so that no statement outlives its client for long.

    They also set client_encoding to UTF8, unless the database is SQL_ASCII and passes bytes through unchanged.
    """
    pgconn = connection.pgconn
    can_check_client = pgconn.exec_(_SET_CONNECTION_CHECK.encode()).status == pq.ExecStatus.COMMAND_OK
    has_encoding = pgconn.parameter_status(b"server_encoding") != b"SQL_ASCII"
    in_utf8 = pgconn.parameter_status(b"client_encoding") == b"UTF8"
    return (
        *(["SET client_encoding = 'UTF8'"] if has_encoding and not in_utf8 else []),
        *([] if has_encoding else ["SET client_encoding = 'SQL_ASCII'"]),
        *([] if writes else ["SET default_transaction_read_only = on"]),
        f"SET statement_timeout = {round(1000 * timeout_s)}",
        *([_SET_CONNECTION_CHECK] if can_check_client else []),
    )


def validate_scripts(
    scripts: Sequence[Script],
    nodes: Sequence[Node],
    variables: Mapping[str, Value],
    timeout_s: float,
    missing_table_errors: list[str] | None = None,
) -> ValidatedScripts:
    """Validate the scripts on each node. The first node must be the primary, which supplies values and types.

    Scripts that write on the primary are not tried on replicas. Ctrl-C also cancels the query on the server. Raises
    BadInput with every error that a node reports, and ClusterError if a node cannot be reached. The primary's messages
    about undefined tables are also appended to `missing_table_errors`.
    """
    write_reasons: list[dict[str, None]] = [{} for _ in scripts]
    current: Sequence[Script] = scripts
    trials: _Trials = {}

    def validate_on(connection: Connection, replica: str) -> tuple[_ScriptValidator, list[Script]]:
        validator, validated = _ScriptValidator(connection, variables, timeout_s, trials, replica), []
        for script, reasons in zip(current, write_reasons, strict=True):
            if reasons:
                continue
            validated.append(validator.validate(script))
            if script.is_marked_as_writing:
                reasons[f"{script.name}: a comment marks the script as writing"] = None
            reasons |= dict.fromkeys(validator.writes)
            validator.writes.clear()
        if replica and connection.broken:  # the reason arrived as a statement's error
            raise OperationalError("; ".join(validator.problems) or "the replica has closed the connection")
        return validator, validated

    for i, node in enumerate(nodes):
        for sessions_left in reversed(range(_MAX_REPLICA_SESSIONS if i else 1)):
            with node.session(user="app") as connection:
                try:
                    validator, validated = validate_on(connection, node.name if i else "")
                    break
                except OperationalError:
                    if not (connection.broken and sessions_left):
                        raise
        if i == 0 and missing_table_errors is not None:
            missing_table_errors += validator.missing_table_errors
        variable_problems = [] if i else _find_problems_by_reparsing(scripts, validator.names)
        if problems := variable_problems + validator.problems:
            lag_hint = _build_replica_lag_hint(node, nodes[0]) if i else []
            raise BadInput([*dict.fromkeys(problems), *lag_hint])
        current = current if i else validated  # keep the scripts as validated on the primary (node 0)
    parameters = {key: values for key, (values, sqlstate) in trials.items() if not sqlstate}
    return ValidatedScripts(tuple(current), tuple(map(tuple, write_reasons)), parameters)


def _find_problems_by_reparsing(scripts: Sequence[Script], names: set[str]) -> list[str]:
    """Parse the scripts again to find variables that are never set, and return the errors.

    The first parse cannot know all variables. `names` is the full set, found by validation: it includes the variables
    that \\gset sets, and those that a connection keeps from an earlier run of a script.
    """
    problems = []
    for script in scripts:
        try:
            parse_script(script.text, script.name, names | script.used_variables)
        except BadInput as error:
            problems += error.problems
    return problems


def _build_replica_lag_hint(replica: Node, primary: Node) -> list[str]:
    """Return a hint if the replica lags behind the primary, because a new table may not have reached it yet."""
    if find_diverged_replicas(primary, [replica]):
        return [f"{replica.name} has diverged from {primary.name}, and gets none of its new tables; leave it out"]
    lag_bytes = (primary.lsn().flushed or 0) - (replica.lsn().replayed or 0)
    message = f"{replica.name} is {format_quantity(lag_bytes, 'byte')} of WAL behind {primary.name}"
    return [f"{message}; if the replica lacks a new table, let it catch up, or leave it out"] if lag_bytes > 0 else []


_Trials = dict[tuple[str, int], tuple[Sequence[bytes | None], bytes]]
"""The result of each statement's dry run on the primary: (script name, step index) -> (parameters, SQLSTATE)."""


class _ScriptValidator:
    """Validates scripts over one connection, without writing anything."""

    def __init__(
        self, connection: Connection, variables: Mapping[str, Value], timeout_s: float, trials: _Trials, replica: str
    ) -> None:
        """Prepare the connection. `replica` is the server's name, or "" if the server is the primary.

        The primary's validator stores each statement's parameter values and SQLSTATE in `trials`. The replicas'
        validators reuse those values.
        """
        self._connection, self._pgconn, self._timeout_s = connection, connection.pgconn, timeout_s
        self._trials, self._replica = trials, replica
        self._error_prefix = f"{replica}, a replica, rejects the statement: " if replica else ""
        self._samples: list[Variables] = [{**variables, "client_id": 0} for _ in range(_TYPE_SAMPLES)]
        self._variables = self._samples[0]  # dry runs use these values; the other samples only serve to infer types
        self.names = {*self._variables}
        self._column_types: dict[str, int] = {}  # type OIDs for `-- values` variables that are not integer or numeric
        # The variables that may hold text. pgbench would paste such a value into the SQL, but labkit binds it.
        self._string_variables = {*variables}
        self._names_incomplete = False  # true once a \gset or \aset statement fails, so its variables are unknown
        # True once the script has run a SET. The dry run rolls it back, so later statements run without that setting.
        self._settings_lost = False
        self._evaluator = ExpressionCompiler(Random(0), {})
        self.problems: list[str] = []
        self.writes: list[str] = []
        self.missing_table_errors: list[str] = []
        settings = build_session_settings(connection, timeout_s, writes=False)
        for setting in (*settings, f"SET lock_timeout = {_LOCK_TIMEOUT_MS}"):
            connection.execute(setting.encode())
        types = self._execute(_TEXT_ONLY_TYPES)
        self._text_only_types = {int(types.get_value(row, 0) or 0) for row in range(types.ntuples)}
        self._statement_numbers = itertools.count()

    def _execute(self, sql: bytes) -> pq.abc.PGresult:
        self._pgconn.send_query(sql)
        return self._wait_for_result()

    def _wait_for_result(self) -> pq.abc.PGresult:
        """Wait for the pending query's last result. Ctrl-C is raised at once, and cancels the query on the server."""
        results: list[pq.abc.PGresult] = self._connection.wait(generators.execute(self._pgconn))
        # A misspelt alias has the same SQLSTATE.
        is_alias = results[-1].error_field(pq.DiagnosticField.SOURCE_FUNCTION) == b"errorMissingRTE"
        if _get_sqlstate(results[-1]) == _UNDEFINED_TABLE and not is_alias:
            self.missing_table_errors.append(_format_error(results[-1]))
        return results[-1]

    def validate(self, script: Script) -> Script:
        """Validate a script, and return it with parameter types, result formats and `-- values` rows filled in."""
        steps, self._settings_lost = [*script.steps], False
        for i, step in enumerate(steps):
            if isinstance(step, Statement):
                steps[i] = self._validate_statement(step, (script.name, i))
                self._settings_lost = self._settings_lost or step.changes_setting
            elif isinstance(step, ValuesFromQuery):
                self._record_assignment(step.names)
                steps[i] = with_rows = step if step.rows else self._fetch_values(step, script.name)
                for sample, variables in enumerate(self._samples if with_rows.rows else ()):
                    row = with_rows.rows[sample * len(with_rows.rows) // _TYPE_SAMPLES]
                    variables.update(zip(step.names, row, strict=True))
            elif isinstance(step, SetVariable):
                self._record_assignment([step.name])
                value = self._evaluator.compile_expression(step.value)
                for variables in self._samples:
                    try:
                        variables[step.name] = value(variables)
                    except ScriptError:
                        # A \set that fails here may be in an \if branch that never runs, so ignore the error. If it
                        # does run, the load reports it.
                        variables.pop(step.name, None)
        return dataclasses.replace(script, steps=tuple(steps))

    def _record_assignment(self, names: Sequence[str]) -> None:
        """Record that the script assigns to these variables, and forget what was known about their types."""
        self.names.update(names)
        self._string_variables.difference_update(names)
        for name in names:
            self._column_types.pop(name, None)

    def _fetch_values(self, step: ValuesFromQuery, name: str) -> ValuesFromQuery:
        # Wrap the user's query in a subquery, so that it can only read.
        prefix = "SELECT * FROM ("
        limited = f"{prefix}{step.query}\n) AS labkit LIMIT {MAX_VALUE_ROWS + 1}"
        self._execute(b"BEGIN READ ONLY")
        self._pgconn.send_query_params(limited.encode(), None)
        result, location = self._wait_for_result(), f"{name}:{step.line}"
        self._execute(b"ROLLBACK")
        if result.status != pq.ExecStatus.TUPLES_OK:
            if position := result.error_field(pq.DiagnosticField.STATEMENT_POSITION):
                location += f":{step.column + min(int(position) - 1 - len(prefix), len(step.query))}"
            self.problems.append(f"{location}: {_format_error(result)}")
            return step
        if result.nfields != len(step.names):
            self.problems.append(f"{location}: `-- values` has {len(step.names)} names for {result.nfields} columns")
        elif not result.ntuples:
            self.problems.append(f"{location}: the query returns no row to take values from")
        elif result.ntuples > MAX_VALUE_ROWS:
            self.problems.append(
                f"{location}: more than {MAX_VALUE_ROWS:,} rows are too many; add LIMIT {MAX_VALUE_ROWS}"
            )
        else:
            is_integer = [result.ftype(column) in _INTEGER_OIDS for column in range(result.nfields)]
            for column, variable in enumerate(step.names):
                if (kind := result.ftype(column)) not in (*_INTEGER_OIDS, parameter_types.NUMERIC):
                    self._column_types[variable] = kind if kind in _FLOAT_OIDS else parameter_types.UNTYPED
            rows = (
                tuple(_decode_value(result.get_value(row, column), number) for column, number in enumerate(is_integer))
                for row in range(result.ntuples)
            )
            return dataclasses.replace(step, rows=tuple(rows))
        return step

    def _validate_statement(self, step: Statement, key: tuple[str, int]) -> Statement:
        """Prepare a statement and try it. Return it with its parameter types and its result format filled in."""
        script_name, _ = key
        location = f"{script_name}:{step.line}"
        prepared = b"asked_%d" % next(self._statement_numbers)
        if step.is_copy:
            self.problems.append(f"{location}: COPY is not supported")
            return step
        if not self._replica:
            step = dataclasses.replace(step, types=self._infer_types(step))
        result = self._prepare(step.sql, step.types, prepared)
        unset_variables = self._list_unset_variables(step)
        self.problems += [f"{location}: variable :{name} is used before it is set" for name in unset_variables]
        if result.status != pq.ExecStatus.COMMAND_OK:
            location = _format_error_location(step, script_name, result)
            self.problems.append(f"{location}: {self._error_prefix}{_format_error(result, step)}")
            if step.variable_prefix is not None:
                self._names_incomplete = True
            return step
        if not self._replica:
            self.problems += [f"{location}: {reason}" for reason in self._find_pgbench_differences(step)]
        columns = self._describe_columns(prepared)
        self._check_expected_columns(step, columns, location)
        # Encode the parameters first, because the statement's own \gset may overwrite their variables.
        parameters = [encode_parameter(self._variables.get(name)) for name in step.variables]
        if step.variable_prefix is not None:
            self._declare_result_variables(step.variable_prefix, columns)
        if step.begins_transaction:
            self._try_begin_statement(step, location)
        elif not step.is_transaction_control and not unset_variables:
            self._try_statement_read_only(step, prepared, key, parameters)
        binary = step.variable_prefix is None and self._text_only_types.isdisjoint(columns.values())
        return dataclasses.replace(step, binary=binary)

    def _list_unset_variables(self, step: Statement) -> list[str]:
        if self._names_incomplete:
            return []
        return [name for name in dict.fromkeys(step.variables) if name not in self.names]

    def _describe_columns(self, prepared: bytes) -> dict[str, int]:
        """Return name -> type OID for the result columns of a prepared statement."""
        self._pgconn.send_describe_prepared(prepared)
        described = self._wait_for_result()
        return {decode_text(described.fname(i) or b""): described.ftype(i) for i in range(described.nfields)}

    def _check_expected_columns(self, step: Statement, columns: Mapping[str, int], location: str) -> None:
        for expected in step.expects:
            if isinstance(expected, ExpectedNotNull) and expected.column not in columns:
                self.problems.append(
                    f"{location}: the result has no column {expected.column}, which is expected not to be null"
                )

    def _declare_result_variables(self, prefix: str, columns: Mapping[str, int]) -> None:
        """Record the variables that a \\gset or \\aset sets, with stand-in values until the dry run returns a row."""
        for column, kind in columns.items():
            name = prefix + column
            self._record_assignment([name])
            if kind in _TEXT_OIDS:
                self._string_variables.add(name)
            for variables in self._samples:
                variables[name] = _SUBSTITUTE_VALUES.get(kind, "")
            self._variables[name] = None  # dry runs get NULL; the stand-in values only serve to infer types

    def _prepare(self, sql: str, types: Sequence[int], name: bytes = b"") -> pq.abc.PGresult:
        self._pgconn.send_prepare(name, sql.encode(errors="surrogateescape"), types)
        return self._wait_for_result()

    def _can_prepare(self, sql: str, types: Sequence[int]) -> bool:
        return self._prepare(sql, types).status == pq.ExecStatus.COMMAND_OK

    def _infer_types(self, step: Statement) -> tuple[int, ...]:
        """Give each parameter the type of its value as a literal.

        If the server rejects that type, as in `name = 9`, let the server infer it, as with `pgbench -M prepared`.
        """
        common_types = {
            name: parameter_types.find_most_common_type(encode_parameter(sample.get(name)) for sample in self._samples)
            for name in step.variables
        }
        literal_types = tuple(self._column_types.get(name, common_types[name]) for name in step.variables)
        types = (parameter_types.UNTYPED,) * len(literal_types)
        if literal_types == types or self._can_prepare(step.sql, literal_types):
            return literal_types
        if not self._can_prepare(step.sql, types):  # it also fails untyped, so the types are not the cause
            return literal_types
        for index, kind in enumerate(literal_types):
            candidate = (*types[:index], kind, *types[index + 1 :])
            types = candidate if self._can_prepare(step.sql, candidate) else types
        return types

    def _find_pgbench_differences(self, step: Statement) -> list[str]:
        """Report the variables whose meaning differs between pgbench, which inlines them, and labkit, which binds them.

        Statements are only prepared for this check, not executed.
        """
        problems = []
        zeros = {index: "0" for index, kind in enumerate(step.types) if kind in parameter_types.INTEGER_TYPES}
        if zeros and _get_sqlstate(self._prepare(step.inline_values(zeros), step.types)) == _INVALID_COLUMN_REFERENCE:
            reason = (
                "a variable alone in ORDER BY, GROUP BY or DISTINCT ON is a column number in pgbench, but not in labkit"
            )
            problems.append(f"{reason}; write the number, or choose between statements with \\if")
        for index, name in enumerate(step.variables):
            text = self._variables.get(name)
            if name not in self._string_variables or not isinstance(text, str) or not text.strip() or text.isdigit():
                continue
            is_cast = step.sql.startswith("::", step.parameter_offsets[index] + len(f"${index + 1}"))
            literal_type = parameter_types.infer_literal_type(encode_parameter(text) or b"")
            if literal_type or (is_cast and not text.endswith(("'", ")"))):
                continue
            types = (*step.types[:index], parameter_types.INT4, *step.types[index + 1 :])
            if self._can_prepare(step.inline_values({index: text}), types):
                hint = (
                    f"replace the variable with that SQL; for a string, pass it without quotes and write :{name}::text"
                )
                problems.append(f"pgbench reads the value of :{name} as SQL, and labkit sends it as a string; {hint}")
        return problems

    def _try_begin_statement(self, step: Statement, location: str) -> None:
        """Try the script's BEGIN: a replica rejects serializable and read-write transactions."""
        result = self._execute(step.sql.encode())
        result = result if result.status != pq.ExecStatus.COMMAND_OK else self._execute(_WRITES_ALLOWED)
        self._execute(b"ROLLBACK")
        if result.status != pq.ExecStatus.TUPLES_OK:
            self.problems.append(f"{location}: {self._error_prefix}{_format_error(result)}")
        elif result.get_value(0, 0) == b"t":
            self.writes.append(f"{location}: the statement begins a transaction that may write")

    def _try_statement_read_only(
        self, step: Statement, prepared: bytes, key: tuple[str, int], values: Sequence[bytes | None]
    ) -> None:
        """Run the statement in a read-only transaction, and record whether it writes or fails."""
        parameters, primary_sqlstate = self._trials.get(key, (values, b""))
        result, allows_writes = self._execute_and_roll_back(step, parameters)
        location = _format_error_location(step, key[0], result)
        if allows_writes or step.may_allow_writes:
            self.writes.append(f"{location}: the statement allows later statements to write")
        if _get_sqlstate(result) in _WRITE_SQLSTATES:
            self.writes.append(f"{location}: {_format_error(result)}")
            # The read-only error hides any missing privilege. EXPLAIN checks privileges without running the statement.
            result = self._explain_prepared(prepared, len(parameters))
        sqlstate = _get_sqlstate(result)
        if not self._replica:
            self._trials[key] = parameters, sqlstate
        if sqlstate:
            problem = self._describe_failed_dry_run(step, result, primary_sqlstate)
            if problem is not None:
                self.problems.append(f"{location}: {problem}")
        elif step.variable_prefix is not None and result.ntuples:
            self._assign_last_row(step.variable_prefix, result)

    def _execute_and_roll_back(
        self, step: Statement, parameters: Sequence[bytes | None]
    ) -> tuple[pq.abc.PGresult, bool]:
        """Run a statement in a read-only transaction. Return its result, and whether it has switched writes on."""
        self._execute(b"BEGIN READ ONLY")
        types = parameter_types.choose_types_for_values(step.types, parameters)
        self._pgconn.send_query_params(step.sql.encode(), parameters, types)
        result = self._wait_for_result()
        writes_allowed = self._execute(_WRITES_ALLOWED)
        self._execute(b"ROLLBACK")
        return result, writes_allowed.status == pq.ExecStatus.TUPLES_OK and writes_allowed.get_value(0, 0) == b"t"

    def _explain_prepared(self, prepared: bytes, parameter_count: int) -> pq.abc.PGresult:
        """Run EXPLAIN EXECUTE with NULL for every parameter."""
        sql = b"EXPLAIN EXECUTE " + prepared
        if parameter_count:
            sql += b"(%b)" % b", ".join([b"NULL"] * parameter_count)
        return self._execute(sql)

    def _describe_failed_dry_run(self, step: Statement, result: pq.abc.PGresult, primary_sqlstate: bytes) -> str | None:
        """Return the problem that a dry run's error reveals, or None if the statement may be valid nevertheless."""
        sqlstate = _get_sqlstate(result)
        if sqlstate == _QUERY_CANCELED:
            return f"no response within {self._timeout_s:g} s, the shorter of {_TIMEOUT_SOURCES}"
        if sqlstate == _LOCK_NOT_AVAILABLE:
            return "the statement waits for a lock that another session holds"
        if sqlstate.startswith(_UNRELATED_ERROR_CLASSES):
            return None
        if self._replica and sqlstate != primary_sqlstate:
            hint = "measure on the primary alone, or keep this script on the primary with a comment `-- writes`"
            return f"{self._error_prefix}{_format_error(result)}; {hint}"
        if sqlstate.startswith(_STATIC_ERROR_CLASSES):
            return _format_error(result)
        # A valid statement can still fail in this dry run: its parameters are only sample values, or it depends on an
        # earlier write or SET that the dry run has rejected or rolled back.
        if step.variables or self.writes or self._settings_lost:
            return None
        return _format_error(result)

    def _assign_last_row(self, prefix: str, result: pq.abc.PGresult) -> None:
        """Give the variables of a \\gset or \\aset the values in the result's last row, except for NULLs."""
        for column in range(result.nfields):
            value = result.get_value(result.ntuples - 1, column)
            if value is None:
                continue
            name = prefix + decode_text(result.fname(column) or b"")
            for variables in self._samples:
                variables[name] = decode_text(value)


def _get_sqlstate(result: pq.abc.PGresult) -> bytes:
    return result.error_field(pq.DiagnosticField.SQLSTATE) or b""


def _format_error_location(step: Statement, name: str, result: pq.abc.PGresult) -> str:
    """Return "file:line" for a statement, with the column if the server reports an error position."""
    return f"{name}:{step.format_position(result.error_field(pq.DiagnosticField.STATEMENT_POSITION))}"


def _format_error(result: pq.abc.PGresult, step: Statement | None = None) -> str:
    """Format the server's error and hint as one line. Given `step`, add advice about its variables."""
    fields = (pq.DiagnosticField.MESSAGE_PRIMARY, pq.DiagnosticField.MESSAGE_HINT)
    parts = [(result.error_field(field) or b"").decode(errors="replace").rstrip(".") for field in fields]
    if step is not None and _has_failed_at_placeholder(result, step):
        parts[1] = _PLACEHOLDER_ADVICE
    if step is None or not step.variables:
        return "; ".join(filter(None, parts))
    names = {f"${number}": f":{name}" for number, name in enumerate(step.variables, 1)}
    parameter = re.search(r"\$\d+", parts[0])
    if parameter and (name := names.get(parameter[0])):
        parts[0] = parts[0].replace(parameter[0], name)
        if _get_sqlstate(result) != b"42601":
            parts[1] = f"give it a type, as in {name}::text"
        elif step.changes_setting:
            parts[1] = f"SET takes no variable: write SELECT set_config('setting', {name}::text, false)"
        else:
            parts[1] = "a variable can replace a value, not an identifier"
    elif _get_sqlstate(result) == b"42803":
        parts[1] = "if a GROUP BY expression has a variable, refer to it by column number, as in GROUP BY 1"
    return "; ".join(filter(None, parts))


def _has_failed_at_placeholder(result: pq.abc.PGresult, step: Statement) -> bool:
    """Return whether the server's error points to a placeholder of psycopg, which `Node.sql` would have accepted."""
    position = int(result.error_field(pq.DiagnosticField.STATEMENT_POSITION) or 0)
    return any(match.start() < position <= match.end() for match in _PLACEHOLDER.finditer(step.sql))


def _decode_value(text: bytes | None, is_integer: bool) -> Value:
    if text is None:
        return None
    return int(text) if is_integer else decode_text(text)
