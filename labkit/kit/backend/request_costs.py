"""Requests that cost PostgreSQL needlessly much: a scan of a large table, or a new connection.

The figures come from `table_scans`, which sends each request alone. Unlike a load's, they are not distorted by requests
that time out.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from labkit._internal.number_formatting import format_number, join_with_and
from labkit.kit.backend.table_scans import COUNTED_ROWS, MIN_SCANNED_ROWS, SCANNED_ROWS, SESSIONS

FactsByStep = Mapping[str, Mapping[str, Any]]
"""The columns of `check_reads` by step. A step is a phrase that follows a cost which other steps lack."""
_MIN_SESSIONS = 0.7  # below 1, because a window's last sessions can be reported in the next one


def list_scanning_queries(facts: FactsByStep) -> list[str]:
    """List the queries that scan a large table in some step."""
    return list(_select_costs(facts, SCANNED_ROWS, MIN_SCANNED_ROWS))


def list_connecting_queries(facts: FactsByStep) -> list[str]:
    """List the queries for whose every request the backend opens a connection in some step."""
    return list(_select_costs(facts, SESSIONS, _MIN_SESSIONS))


def name_connecting_queries(facts: FactsByStep) -> str:
    """Name the queries for whose every request the backend opens a connection; "" if there are none."""
    connecting = _select_costs(facts, SESSIONS, _MIN_SESSIONS)
    names = [query + _name_only_step(by_step, facts) for query, by_step in connecting.items()]
    return join_with_and(names) if names else ""


def describe_costs(facts: FactsByStep) -> Iterator[str]:
    """Yield a sentence for each query that scans a large table, and one if requests open connections."""
    counted = _select_costs(facts, COUNTED_ROWS, MIN_SCANNED_ROWS)
    for query, rows_by_step in _select_costs(facts, SCANNED_ROWS, MIN_SCANNED_ROWS).items():
        rows = _describe_counted_rows(counted.get(query, {}))
        yield (
            f"{query} scans a large table{_name_only_step(rows_by_step, facts)}{rows} "
            "(`seq_tup_read` and `idx_tup_fetch` in `pg_stat_user_tables`). Check its index."
        )
    if names := name_connecting_queries(facts):
        yield (
            f"The backend opens a connection for each request of {names} (`pg_stat_database.sessions`). A pool would "
            "save that work."
        )


def _describe_counted_rows(rows_by_step: Mapping[str, float]) -> str:
    """Return the steps' common figure, or both figures; "" without a reliable count, as in labkit 0.9.0."""
    figures = dict.fromkeys(format_number(float(rows), 2) for rows in sorted(rows_by_step.values()))
    return f": about {' to '.join(figures)} rows for each request" if figures else ""


def _select_costs(facts: FactsByStep, counter: str, minimum: float) -> dict[str, dict[str, float]]:
    """Return a counter's increases per request that reach `minimum`, by query and step."""
    costs: dict[str, dict[str, float]] = {}
    for step, of_step in facts.items():
        for query, cost in of_step.get(counter, {}).items():  # loads of labkit 0.8.0 have none
            if cost >= minimum:
                costs.setdefault(query, {})[step] = cost
    return costs


def _name_only_step(by_step: Mapping[str, float], facts: FactsByStep) -> str:
    return "" if len(by_step) == len(facts) else f" {next(iter(by_step))}"
