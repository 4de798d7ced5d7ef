"""The custom plans of a backend's statements.

A generic plan would need no values, but it cannot use a B-tree index for `LIKE $1`, whereas a custom plan can.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from psycopg import pq
from psycopg import sql as composition
from psycopg.postgres import types

from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import mask_known_secrets
from labkit._internal.sql_tokens import TOKEN
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import BadInput
from labkit.kit.backend.statements import ObservedStatement
from labkit.loadgen.explain import BoundStatement, fetch_plan_text

_STATEMENT_TIMEOUT_S = 60.0
_PLACEHOLDER = re.compile(r"\{([^\W\d]\w*)\}")  # {first}, but not the array {1}
_PASS_VALUES = make_text_remedy(
    'pass the values as your backend binds them (in lab 6, set plan_values), such as ["{first}%", "{last}%", 50]'
)
_SEARCH_PATH = """
SELECT concat_ws(', ', relnamespace::regnamespace, nullif(current_setting('search_path'), '""'))
FROM pg_class WHERE oid = %s::regclass"""
_UNKNOWN_TYPE = 0  # The server infers the type of such a parameter.
_UNDECIDED_TYPE_SQLSTATES = (b"42P18", b"42P08")  # indeterminate_datatype, ambiguous_parameter


class Plan(str):
    """The text of plans. `bindings` has the values of the statement with the most, such as `$1 = 'Ann%'`."""

    bindings = ""


def explain_statements(
    node: Node,
    table: str,
    statements: Sequence[ObservedStatement],
    bindings: Sequence[Sequence[Any]],
    secrets: Collection[str] = (),
) -> Plan:
    """Return each statement's plan, below a line with its values. The schema of `table` is first on the search_path.

    Raises BadInput if the server rejects a statement.
    """
    with node.session() as connection:
        (search_path,) = sql.fetch_row(connection, _SEARCH_PATH, [table])
    set_path = f"SELECT set_config('search_path', {composition.quote(search_path)}, true)"
    pairs = zip(statements, bindings, strict=True)
    text = "\n\n".join(_explain(node, statement, values, set_path) for statement, values in pairs)
    plan = Plan(mask_known_secrets(text, secrets))
    plan.bindings = mask_known_secrets(_format_values(max(bindings, key=len)), secrets)
    return plan


def choose_values(
    statements: Sequence[ObservedStatement], values: Sequence[Any] | None, user: Mapping[Any, Any]
) -> list[Sequence[Any]]:
    """Return the values of each statement. Raises BadInput.

    `values` replace the observed ones of each statement with as many parameters, and `user` fills their placeholders,
    such as `{first}`.
    """
    counts = [_count_parameters(statement.text) for statement in statements]
    if values is not None and not (isinstance(values, list | tuple) and len(values) in counts):
        text = statements[counts.index(max(counts))].text
        reason = f"values: expected a list with one for each of the {max(counts)} parameters of: {text}"
        raise BadInput(reason, remedy=_PASS_VALUES)
    bindings: list[Sequence[Any]] = []
    for statement, count in zip(statements, counts, strict=True):
        if values is not None and len(values) == count:
            bindings.append(_fill_placeholders(values, user))
        elif len(statement.values) >= count:
            bindings.append(statement.values)
        else:
            raise BadInput(f"labkit has not seen the values of: {statement.text}", remedy=_PASS_VALUES)
    return bindings


def _count_parameters(text: str) -> int:
    return max((int(match[0][1:]) for match in TOKEN.finditer(text) if match.lastgroup == "parameter"), default=0)


def _fill_placeholders(values: Sequence[Any], user: Mapping[Any, Any]) -> list[Any]:
    """Replace placeholders such as `{first}` with the columns of `user`. Raises BadInput for an unknown one."""
    names = [name for value in values if isinstance(value, str) for name in _PLACEHOLDER.findall(value)]
    known = ", ".join(f"{{{name}}}" for name in user)
    if problems := [f"values: {{{name}}} is not one of {known}" for name in dict.fromkeys(names) if name not in user]:
        raise BadInput(problems)

    def fill(text: str) -> str:
        return _PLACEHOLDER.sub(lambda match: str(user[match[1]]), text)

    return [fill(value) if isinstance(value, str) else value for value in values]


def _explain(node: Node, statement: ObservedStatement, values: Sequence[Any], set_path: str) -> str:
    """Run EXPLAIN ANALYZE. A write that the backend has sent during a read gets a plain EXPLAIN."""
    encoded = [None if value is None else str(value).encode() for value in values]
    bound = BoundStatement(statement.text, encoded, _choose_types(node, statement.text, len(values), set_path))
    plan = fetch_plan_text(node, bound, _STATEMENT_TIMEOUT_S, set_path, analyze=not statement.is_write)
    return f"-- {_format_values(values)}\n{plan}" if values else plan


def _format_values(values: Sequence[Any]) -> str:
    return ", ".join(f"${number} = {composition.quote(value).strip()}" for number, value in enumerate(values, 1))


def _choose_types(node: Node, text: str, count: int, set_path: str) -> list[int]:
    """Return the type text for each parameter whose type the server cannot infer, as in `concat($1, '%')`."""
    oids = [_UNKNOWN_TYPE] * count
    with node.session() as connection:
        for _ in range(count):
            connection.execute(f"BEGIN; SET LOCAL lock_timeout = '1s'; {set_path}")
            result = connection.pgconn.prepare(b"", text.encode(), oids)
            connection.execute("ROLLBACK")
            # Only the message names the parameter: `could not determine data type of parameter $2`.
            named = re.search(rb"\$(\d+)", result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or b"")
            if not named or result.error_field(pq.DiagnosticField.SQLSTATE) not in _UNDECIDED_TYPE_SQLSTATES:
                break  # EXPLAIN reports any other error.
            oids[int(named[1]) - 1] = types["text"].oid
    return oids
