"""The argument `sample=`: its validation, which includes one execution of each query."""

import contextlib
import dataclasses
from collections.abc import Mapping

from labkit._internal.error_text import escape_control_characters
from labkit.analysis.metric_definitions import PLOT_METRICS
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError
from labkit.metrics.query_probe import QuerySession, SampledQuery

SampleArgument = Mapping[str, str | tuple[Node | str, str]]
_MAX_NAME_LENGTH = 60
_MAX_QUERIES = 20  # Each has a thread and a connection.
_RESERVED_COLUMNS = ("second", "workload", "arm")


def validate_sampled_queries(cluster: Cluster, sample: object, problems: list[str]) -> list[SampledQuery]:
    """Return the queries of `sample` with their columns, and append a problem to `problems` for each unusable one."""
    if sample is None:
        return []
    if not isinstance(sample, Mapping) or len(sample) > _MAX_QUERIES:
        example = '{"locks": "SELECT count(*) FROM pg_locks"}'
        problems.append(f"sample: expected a dict of at most {_MAX_QUERIES} queries, such as {example}")
        return []
    queries = []
    for name, value in sample.items():
        is_name = isinstance(name, str) and name.strip() and escape_control_characters(name, "") == name
        if not is_name or len(name) > _MAX_NAME_LENGTH:
            problems.append(f"sample: {name!r:.70} is not a name; use a string of 1 to {_MAX_NAME_LENGTH} characters")
        elif name in PLOT_METRICS:
            problems.append(f"sample: {name!r} is the name of a built-in metric; choose another name")
        try:
            queries.append(_try_query(cluster, name, value))
        except (BadInput, ClusterError) as error:
            reasons = error.problems if isinstance(error, BadInput) else [error.reason]
            problems += [f"sample: {name!r:.70}: {reason}" for reason in reasons]
    return queries


def _try_query(cluster: Cluster, name: str, value: object) -> SampledQuery:
    """Execute a query once, and return it with its columns. Raises BadInput or ClusterError."""
    match value:
        case str(text):
            query = SampledQuery(name, text, None)
        case (Node() | str() as node, str(text)):
            query = SampledQuery(name, text, cluster.node(node))
        case _:
            raise BadInput("expected the text of a SELECT, or (node, text)")
    with contextlib.closing(QuerySession(query.node or cluster.primary())) as session:
        try:
            columns = session.describe_columns(query)
        except ClusterError as error:
            hint = "; the query must be a single SELECT" if "syntax error" in error.reason else ""
            raise BadInput(f"{error.reason}{hint}") from None
        query = dataclasses.replace(query, column_types=dict(columns))
        names = [*_RESERVED_COLUMNS, *(column for column, _ in columns)]
        problems = [
            f"the column name {column!r} is reserved or occurs twice; rename the column with AS"
            for column in query.column_types
            if names.count(column) > 1
        ]
        if "value" not in query.column_kinds.values():
            problems.append("the query has no column to plot: a number, an interval, a boolean or an LSN")
        if problems:
            raise BadInput(problems)
        session.fetch_rows(query)
    return query
