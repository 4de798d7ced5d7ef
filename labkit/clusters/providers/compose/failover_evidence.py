"""The evidence of a failover: the statements that it ran, and the promoted server's log lines."""

import itertools
from collections.abc import Sequence
from typing import Any

from psycopg import ClientCursor, Connection
from psycopg.abc import Buffer
from psycopg.sql import Composed, Identifier
from psycopg.types.string import StrDumper

from labkit.clusters.node import Node
from labkit.clusters.replication.replication_setup import mask_conninfo

_PROMOTION = "promote request|redo done|last completed tr|new timeline|recovery complete|to accept connections|is now a"
_FOLLOWERS = "SELECT application_name, state, sync_state FROM pg_stat_replication WHERE state IS NOT NULL ORDER BY 1"


def describe_failover(promoted: Node, executed: Sequence[tuple[str, Any, Any]]) -> str:
    """Return masked Markdown: the `executed` statements, each a node's name, a query and its values, and the log."""
    lines = []
    with promoted._own_session() as connection:
        for name, statements in itertools.groupby(executed, lambda statement: statement[0]):
            lines += [f"-- {name}", *(_format_statement(connection, query, params) for _, query, params in statements)]
        followers = [f"--   {', '.join(row)}" for row in connection.execute(_FOLLOWERS)]
    if followers:
        lines += [f"-- pg_stat_replication on {promoted.name} afterwards:", *followers]
    log = promoted.log("^LOG:")
    log["message"] = [message.partition("\n")[0] for message in log["message"]]  # without STATEMENT lines
    if len(requests := log.index[log["message"] == "received promote request"]):  # none if the log is translated
        log = log[(log.index >= requests[-1]) & log["message"].str.contains(_PROMOTION)]
    times = zip(log["time"], log["time"].notna(), strict=True)  # log_line_prefix may have no time
    log = log.assign(time=[f"{time!s:.23} " if is_known else "" for time, is_known in times])
    entries = [f"{row['time']}{promoted.name} LOG:  {row['message']}" for _, row in log.tail(20).iterrows()]
    blocks = {"sql": lines, "text": entries}
    return "\n\n".join("\n".join([f"```{language}", *block, "```"]) for language, block in blocks.items() if block)


class _MaskedConninfoDumper(StrDumper):
    """Writes a connection string with its passwords masked, and without libpq's defaults."""

    def dump(self, obj: str) -> Buffer | None:
        return super().dump(mask_conninfo(obj, defaults=False))


def _format_statement(connection: Connection[Any], query: Any, params: Any) -> str:
    """Return the SQL text of a statement. A value of primary_conninfo is masked."""
    with ClientCursor(connection) as cursor:
        if isinstance(query, Composed) and Identifier("primary_conninfo") in list(query):
            cursor.adapters.register_dumper(str, _MaskedConninfoDumper)
        return f"{cursor.mogrify(query, params)};"
