"""The refusal of tablespaces outside the data directory of an embedded server.

All embedded servers share one file system. A server that replays CREATE TABLESPACE, as a replica or from an archive,
would use the same folder and overwrite the primary's files. PostgreSQL has no setting or event trigger that rejects
the statement, so labkit checks the SQL that it sends. Only a superuser can create a tablespace.
"""

import re
from typing import Any, Self

from psycopg.sql import Composable

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.queries import query_text
from labkit.clusters.queries.query_parameters import NumpyCursor
from labkit.errors import Declined

_IN_PLACE = re.compile(r" location ''(?: with |$)")


class TablespaceRefusingCursor(NumpyCursor):
    """The cursor of a connection to an embedded server."""

    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        text = query.as_string(self.connection) if isinstance(query, Composable) else query
        if isinstance(text, str | bytes):
            check_no_external_tablespace(text.decode(errors="replace") if isinstance(text, bytes) else text)
        return super().execute(query, params, **options)


def check_no_external_tablespace(text: str, node: str | None = None) -> None:
    """Raise Declined if SQL has a CREATE TABLESPACE with a folder. An in-place tablespace is allowed."""
    if "tablespace" not in text.lower():
        return
    for statement in query_text.split_statements(text):
        if statement.tokens.startswith("create tablespace ") and not _IN_PLACE.search(statement.tokens):
            raise Declined(
                "CREATE TABLESPACE with a folder is refused: embedded servers share one file system, so a replica "
                "would overwrite the primary's files",
                node=node,
                remedy=make_text_remedy(
                    'call `node.configure({"allow_in_place_tablespaces": True})` for every node, and use '
                    "`LOCATION ''`, which is inside each server's data directory"
                ),
            )
