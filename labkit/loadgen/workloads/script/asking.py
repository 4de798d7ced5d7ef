"""Asks servers about scripts before any load: whether they take every statement, and whether one of them writes.

Every statement is prepared, and run once in a read-only transaction that is rolled back. So a server itself says what
writes, and nothing is written; labkit guesses nothing from the text. A comment can say that a script writes although no
server says so.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from psycopg import generators, pq

from labkit._internal.units import count
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.errors import BadInput
from labkit.loadgen.workloads.script import constants
from labkit.loadgen.workloads.script.commands import NotNull, Script, Set, Statement, ValuesFrom
from labkit.loadgen.workloads.script.evaluation import Evaluator, Variables
from labkit.loadgen.workloads.script.reading import read
from labkit.loadgen.workloads.script.values import ScriptError, Value, as_text, decoded

MOST_VALUES: Final = 1_000_000
_WRITES: Final = (b"25006", b"25001", b"2D000")
"""read_only_sql_transaction; what takes no transaction at all, such as VACUUM; a procedure that commits by itself."""
_TIMED_OUT: Final = b"57014"
_TIMEOUTS: Final = "timeout_s and the role's statement_timeout"
_LOCKED: Final = b"55P03"
_LOCK_MS: Final = 1000
"""How long to wait for a lock: later statements queue behind one that waits."""
_MAY_WRITE: Final = b"SELECT 'off' IN (current_setting('transaction_read_only'), \
current_setting('default_transaction_read_only'))"
_OF_THE_TEXT: Final = (b"42", b"0A", b"3F")
"""Classes of errors that no other value of a variable would avoid: syntax, names and rights; unsupported; schemas."""
_OF_OTHERS: Final = (b"34", b"40")
"""Those that say nothing of the statement itself: no such cursor, as an earlier one opens it; a conflict."""
_WHOLE_NUMBERS: Final = (20, 21, 23)  # OIDs of int8, int2, int4
_FLOATS: Final = (700, 701)
_TEXTS: Final = (19, 25, 1042, 1043)
_STAND_INS: Final[dict[int, Value]] = {
    **dict.fromkeys(_WHOLE_NUMBERS, 1),
    **dict.fromkeys((*_FLOATS, constants.NUMERIC), 0.5),
}
"""For a column's value where the trial gives none, as when its statement writes."""
_DRAWS: Final = 100
"""How often variables are given values, to see of which types they are."""
_NO_SUCH_POSITION: Final = b"42P10"
_WITHOUT_BINARY: Final = b"SELECT oid FROM pg_type WHERE typsend = 0"
_LOOKS: Final = "SET client_connection_check_interval = 500"
"""In ms: a server that looks for its client that often ends a statement soon after the load. Some systems cannot."""


@dataclasses.dataclass(frozen=True)
class AcceptedScripts:
    """Scripts that servers take, and of each what a read-only transaction refuses, in the server's words."""

    scripts: tuple[Script, ...]
    refused: tuple[tuple[str, ...], ...]
    values: Mapping[tuple[str, int], Sequence[bytes | None]] = dataclasses.field(default_factory=dict)
    """With which the primary ran a statement without an error, by its script's name and its number among the steps."""

    @property
    def writes(self) -> tuple[bool, ...]:
        """For each script, whether it writes."""
        return tuple(map(bool, self.refused))


def settings(connection: Connection, timeout_s: float, *, writes: bool) -> tuple[str, ...]:
    """What a connection for scripts is told first, so that no statement outlives its client for long.

    Texts are in UTF-8 then, unless the database has no encoding, and takes and gives bytes as they are.
    """
    pgconn = connection.pgconn
    looks = pgconn.exec_(_LOOKS.encode()).status == pq.ExecStatus.COMMAND_OK
    has_encoding = pgconn.parameter_status(b"server_encoding") != b"SQL_ASCII"
    in_utf8 = pgconn.parameter_status(b"client_encoding") == b"UTF8"
    return (
        *(["SET client_encoding = 'UTF8'"] if has_encoding and not in_utf8 else []),
        *([] if writes else ["SET default_transaction_read_only = on"]),
        f"SET statement_timeout = {round(1000 * timeout_s)}",
        *([_LOOKS] if looks else []),
    )


def ask(
    scripts: Sequence[Script], nodes: Sequence[Node], variables: Mapping[str, Value], timeout_s: float
) -> AcceptedScripts:
    """Ask the nodes, the primary first; values are from there. What writes there is not asked of the others.

    Ctrl-C ends what is asked on the server too. Raises BadInput with everything that they refuse, ClusterError.
    """
    refused: list[dict[str, None]] = [{} for _ in scripts]
    found: Sequence[Script] = scripts
    tried: _Tried = {}
    for i, node in enumerate(nodes):
        with node.session(user="app") as connection:
            asking = _Asking(connection, variables, timeout_s, tried, node.name if i else "")
            answered = []
            for script, known in zip(found, refused, strict=True):
                if known:
                    continue
                answered.append(asking.about(script))
                if script.is_marked:
                    known[f"{script.name}: a comment says that it writes"] = None
                known |= dict.fromkeys(asking.writes)
                asking.writes.clear()
        problems = asking.problems if i else _misread(scripts, asking.names) + asking.problems
        if problems:
            lag = _lag(node, nodes[0]) if i else []
            raise BadInput([*dict.fromkeys(problems), *lag])
        found = found if i else answered  # values and types are those of the first
    ran = {key: values for key, (values, state) in tried.items() if not state}
    return AcceptedScripts(tuple(found), tuple(map(tuple, refused)), ran)


def _misread(scripts: Sequence[Script], names: set[str]) -> list[str]:
    """What is wrong with them once all variables are known: those of \\gset, and those that an earlier run leaves."""
    problems = []
    for script in scripts:
        try:
            read(script.text, script.name, names | script.uses)
        except BadInput as error:
            problems += error.problems
    return problems


def _lag(replica: Node, primary: Node) -> list[str]:
    """That it is behind, if it is: a table may not have reached it."""
    behind = (primary.lsn().flushed or 0) - (replica.lsn().replayed or 0)
    said = f"{replica.name} is {count(behind, 'byte')} of WAL behind {primary.name}"
    return [f"{said}; if it lacks something that is new, let it catch up, or leave it out"] if behind > 0 else []


_Tried = dict[tuple[str, int], tuple[Sequence[bytes | None], bytes]]
"""For each statement, by its script's name and its number there: the values that it was tried with, and its SQLSTATE.
"""


class _Asking:
    """One connection to a server, where nothing is written."""

    def __init__(
        self, connection: Connection, variables: Mapping[str, Value], timeout_s: float, tried: _Tried, replica: str
    ) -> None:
        """`tried`: on the primary. `replica`: the name of this server if it is another one."""
        self._connection, self._pgconn, self._timeout_s = connection, connection.pgconn, timeout_s
        self._tried, self._replica = tried, replica
        self._who = f"{replica}, a replica, refuses it: " if replica else ""
        self._draws: list[Variables] = [{**variables, "client_id": 0} for _ in range(_DRAWS)]
        self._variables = self._draws[0]  # statements are tried with these
        self.names = {*self._variables}
        self._columns: dict[str, int] = {}  # types of the variables of `-- values` whose values do not decide that
        self._texts = {*variables}  # variables that pgbench has as a text, which may be SQL to it
        self._unsure = False  # whether a refused statement would have set variables too
        self._misses = False  # whether an earlier statement of the script set something, which is rolled back here
        self._evaluator = Evaluator(Random(0), {})
        self.problems: list[str] = []
        self.writes: list[str] = []
        for setting in (*settings(connection, timeout_s, writes=False), f"SET lock_timeout = {_LOCK_MS}"):
            connection.execute(setting.encode())
        types = self._run(_WITHOUT_BINARY)
        self._no_binary = {int(types.get_value(row, 0) or 0) for row in range(types.ntuples)}
        self._numbers = itertools.count()

    def _run(self, sql: bytes) -> pq.abc.PGresult:
        self._pgconn.send_query(sql)
        return self._answer()

    def _answer(self) -> pq.abc.PGresult:
        """The answer to what was sent. Ctrl-C is raised at once, and ends it on the server."""
        answers: list[pq.abc.PGresult] = self._connection.wait(generators.execute(self._pgconn))
        return answers[-1]

    def about(self, script: Script) -> Script:
        """The script, with what the server says of its statements, and the values that it takes from queries."""
        steps, self._misses = [*script.steps], False
        for i, step in enumerate(steps):
            if isinstance(step, Statement):
                steps[i] = self._statement(step, (script.name, i))
                self._misses = self._misses or step.sets
            elif isinstance(step, ValuesFrom):
                self._note(step.names)
                steps[i] = drawn = step if step.rows else self._values(step, script.name)
                for draw, variables in enumerate(self._draws if drawn.rows else ()):
                    variables.update(zip(step.names, drawn.rows[draw * len(drawn.rows) // _DRAWS], strict=True))
            elif isinstance(step, Set):
                self._note([step.name])
                value = self._evaluator.function(step.value)
                for variables in self._draws:
                    try:
                        variables[step.name] = value(variables)
                    except ScriptError:
                        variables.pop(step.name, None)  # in a branch that is not taken, or a load will tell
        return dataclasses.replace(script, steps=tuple(steps))

    def _note(self, names: Sequence[str]) -> None:
        """These variables get new values."""
        self.names.update(names)
        self._texts.difference_update(names)
        for name in names:
            self._columns.pop(name, None)

    def _values(self, step: ValuesFrom, name: str) -> ValuesFrom:
        # As a part of a query that is sent alone it can only be one that reads.
        before = "SELECT * FROM ("
        limited = f"{before}{step.query}\n) AS labkit LIMIT {MOST_VALUES + 1}"
        self._run(b"BEGIN READ ONLY")
        self._pgconn.send_query_params(limited.encode(), None)
        answer, place = self._answer(), f"{name}:{step.line}"
        self._run(b"ROLLBACK")
        if answer.status != pq.ExecStatus.TUPLES_OK:
            if position := answer.error_field(pq.DiagnosticField.STATEMENT_POSITION):
                place += f":{step.column + min(int(position) - 1 - len(before), len(step.query))}"
            self.problems.append(f"{place}: {_said(answer)}")
            return step
        if answer.nfields != len(step.names):
            self.problems.append(f"{place}: {len(step.names)} names for {answer.nfields} columns")
        elif not answer.ntuples:
            self.problems.append(f"{place}: the query gives no row to take values from")
        elif answer.ntuples > MOST_VALUES:
            self.problems.append(f"{place}: more than {MOST_VALUES:,} rows are too many; add LIMIT {MOST_VALUES}")
        else:
            whole = [answer.ftype(column) in _WHOLE_NUMBERS for column in range(answer.nfields)]
            for column, variable in enumerate(step.names):
                if (kind := answer.ftype(column)) not in (*_WHOLE_NUMBERS, constants.NUMERIC):
                    self._columns[variable] = kind if kind in _FLOATS else constants.UNTYPED
            rows = (
                tuple(_value(answer.get_value(row, column), number) for column, number in enumerate(whole))
                for row in range(answer.ntuples)
            )
            return dataclasses.replace(step, rows=tuple(rows))
        return step

    def _statement(self, step: Statement, key: tuple[str, int]) -> Statement:
        place, pgconn, prepared = f"{key[0]}:{step.line}", self._pgconn, b"asked_%d" % next(self._numbers)
        if step.copies:
            self.problems.append(f"{place}: COPY is not supported")
            return step
        step = step if self._replica else dataclasses.replace(step, types=self._types(step))
        refused = self._prepare(step.sql, step.types, prepared)
        unknown = [name for name in dict.fromkeys(step.variables) if name not in self.names and not self._unsure]
        self.problems += [f"{place}: variable :{name} is not set before this" for name in unknown]
        if refused.status != pq.ExecStatus.COMMAND_OK:
            self.problems.append(f"{_place(step, key[0], refused)}: {self._who}{_said(refused, step)}")
            self._unsure = self._unsure or step.into is not None
            return step
        if not self._replica:
            self.problems += [f"{place}: {why}" for why in self._read_otherwise(step)]
        pgconn.send_describe_prepared(prepared)
        described = self._answer()
        columns = {decoded(described.fname(i) or b""): described.ftype(i) for i in range(described.nfields)}
        self.problems += [
            f"{place}: the answer has no column {expected.column}, which is expected not to be null"
            for expected in step.expects
            if isinstance(expected, NotNull) and expected.column not in columns
        ]
        parameters = [as_text(self._variables.get(name)) for name in step.variables]
        for column, kind in columns.items() if step.into is not None else ():
            self._note([name := f"{step.into}{column}"])
            self._texts.update([name] if kind in _TEXTS else [])
            for variables in self._draws:
                variables[name] = None if variables is self._variables else _STAND_INS.get(kind, "")
        if step.begins_transaction:
            self._begin(step, place)
        elif not step.changes_transaction and not unknown:
            self._try(step, prepared, key, parameters)
        return dataclasses.replace(step, binary=step.into is None and self._no_binary.isdisjoint(columns.values()))

    def _prepare(self, sql: str, types: Sequence[int], name: bytes = b"") -> pq.abc.PGresult:
        self._pgconn.send_prepare(name, sql.encode(errors="surrogateescape"), types)
        return self._answer()

    def _takes(self, sql: str, types: Sequence[int]) -> bool:
        return self._prepare(sql, types).status == pq.ExecStatus.COMMAND_OK

    def _types(self, step: Statement) -> tuple[int, ...]:
        """Those of constants. Where the server refuses one, as in `name = 9`, it chooses as for `-M prepared`."""
        usual = {name: constants.usual_type(as_text(each.get(name)) for each in self._draws) for name in step.variables}
        wanted = tuple(self._columns.get(name, usual[name]) for name in step.variables)
        types = (constants.UNTYPED,) * len(wanted)
        if wanted == types or self._takes(step.sql, wanted) or not self._takes(step.sql, types):
            return wanted
        for at, kind in enumerate(wanted):
            more = (*types[:at], kind, *types[at + 1 :])
            types = more if self._takes(step.sql, more) else types
        return types

    def _read_otherwise(self, step: Statement) -> list[str]:
        """Where a value that pgbench writes into the statement is no constant to the server. Nothing is run."""
        found = []
        zeros = {at: "0" for at, kind in enumerate(step.types) if kind in constants.WHOLE}
        if zeros and _state(self._prepare(step.written_with(zeros), step.types)) == _NO_SUCH_POSITION:
            why = "a variable alone in ORDER BY, GROUP BY or DISTINCT ON is a column's number to pgbench, and not here"
            found.append(f"{why}; write the number, or choose between statements with \\if")
        for at, name in enumerate(step.variables):
            text = self._variables.get(name)
            if name not in self._texts or not isinstance(text, str) or not text.strip() or text.isdigit():
                continue
            is_cast = step.sql.startswith("::", step.marks[at] + len(f"${at + 1}"))
            if constants.type_of(as_text(text) or b"") or (is_cast and not text.endswith(("'", ")"))):
                continue
            if self._takes(step.written_with({at: text}), (*step.types[:at], constants.INT4, *step.types[at + 1 :])):
                helps = f"write that SQL in its place; for a text, give it without quotes and write :{name}::text"
                found.append(f"pgbench reads the value of :{name} as SQL, and labkit sends it as a text; {helps}")
        return found

    def _begin(self, step: Statement, place: str) -> None:
        """Begin a transaction of the script's kind: a replica gives none that is serializable, or may write."""
        answer = self._run(step.sql.encode())
        answer = answer if answer.status != pq.ExecStatus.COMMAND_OK else self._run(_MAY_WRITE)
        self._run(b"ROLLBACK")
        if answer.status != pq.ExecStatus.TUPLES_OK:
            self.problems.append(f"{place}: {self._who}{_said(answer)}")
        elif answer.get_value(0, 0) == b"t":
            self.writes.append(f"{place}: it begins a transaction that may write")

    def _try(self, step: Statement, prepared: bytes, key: tuple[str, int], values: Sequence[bytes | None]) -> None:
        """Run it where it cannot write."""
        parameters, before = self._tried.get(key, (values, b""))
        self._run(b"BEGIN READ ONLY")
        self._pgconn.send_query_params(step.sql.encode(), parameters, constants.types_for(step.types, parameters))
        answer = self._answer()
        after = self._run(_MAY_WRITE)
        self._run(b"ROLLBACK")
        place = _place(step, key[0], answer)
        may_write = after.status == pq.ExecStatus.TUPLES_OK and after.get_value(0, 0) == b"t"
        if may_write or step.may_allow_writes:
            self.writes.append(f"{place}: it allows what comes after it to write")
        state = _state(answer)
        if state in _WRITES:
            self.writes.append(f"{place}: {_said(answer)}")
            # Whether the user may write is a question that was not reached; planning asks it, and runs nothing.
            nulls = b", ".join([b"NULL"] * len(parameters))
            answer = self._run(b"EXPLAIN EXECUTE %b%b" % (prepared, b"(%b)" % nulls if nulls else b""))
            state = _state(answer)
        if not self._replica:
            self._tried[key] = parameters, state
        if state == _TIMED_OUT:
            self.problems.append(f"{place}: no answer within {self._timeout_s:g} s, the shorter of {_TIMEOUTS}")
        elif state == _LOCKED:
            self.problems.append(f"{place}: it waits for a lock that another session has")
        elif self._replica and state not in (b"", before) and not state.startswith(_OF_OTHERS):
            helps = "measure it on the primary alone, or keep the script there with a comment `-- writes`"
            self.problems.append(f"{place}: {self._who}{_said(answer)}; {helps}")
        elif state.startswith(_OF_THE_TEXT) or (
            # After something that would have written, or set something, what is not there may be the reason.
            state and not step.variables and not (self.writes or self._misses) and not state.startswith(_OF_OTHERS)
        ):
            self.problems.append(f"{place}: {_said(answer)}")
        elif not state and step.into is not None and answer.ntuples:
            for column in range(answer.nfields):
                if (value := answer.get_value(answer.ntuples - 1, column)) is not None:
                    for variables in self._draws:
                        variables[step.into + decoded(answer.fname(column) or b"")] = decoded(value)


def _state(answer: pq.abc.PGresult) -> bytes:
    return answer.error_field(pq.DiagnosticField.SQLSTATE) or b""


def _place(step: Statement, name: str, answer: pq.abc.PGresult) -> str:
    """File and line of a statement, and the column if the server names one."""
    return f"{name}:{step.place(answer.error_field(pq.DiagnosticField.STATEMENT_POSITION))}"


def _said(answer: pq.abc.PGresult, step: Statement | None = None) -> str:
    """The server's words, in one line, with what it advises, or what helps with the variables of `step`."""
    fields = (pq.DiagnosticField.MESSAGE_PRIMARY, pq.DiagnosticField.MESSAGE_HINT)
    said = [(answer.error_field(field) or b"").decode(errors="replace").rstrip(".") for field in fields]
    if step is None or not step.variables:
        return "; ".join(filter(None, said))
    names = {f"${number}": f":{name}" for number, name in enumerate(step.variables, 1)}
    named = re.search(r"\$\d+", said[0])
    if named and (name := names.get(named[0])):
        said[0] = said[0].replace(named[0], name)
        if _state(answer) != b"42601":
            said[1] = f"give it a type, as in {name}::text"
        elif step.sets:
            said[1] = f"SET takes no variable: write SELECT set_config('setting', {name}::text, false)"
        else:
            said[1] = "a variable stands for a value, not for a name"
    elif _state(answer) == b"42803":
        said[1] = "if what is grouped by has a variable, name it by its column's number, as in GROUP BY 1"
    return "; ".join(filter(None, said))


def _value(text: bytes | None, is_whole_number: bool) -> Value:
    if text is None:
        return None
    return int(text) if is_whole_number else decoded(text)
