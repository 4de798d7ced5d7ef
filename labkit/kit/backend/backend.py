"""`labkit.find_backend`: the requests of a Compose project's backend, ready for a load test."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import print_notice
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.errors import BadInput
from labkit.kit.backend import failed_requests, waiting
from labkit.kit.backend.discovery.api_discovery import find_api
from labkit.kit.backend.discovery.backend_api import BackendApi, describe_request, find_parameter_problems
from labkit.kit.backend.discovery.user_table import find_user_table
from labkit.kit.http_api import ApiRequest
from labkit.kit.load_tests import load_test
from labkit.kit.row_audit import audit

_INDEXES = "SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = %s::regclass ORDER BY 1"


def find_backend(
    stack: ComposeCluster, *, deadline_s: float = 0, other_urls: Sequence[str] = (), **parameters: Any
) -> Backend:
    """Find the backend of a social network in a Compose project, and its get-user, search and registration.

        backend = labkit.find_backend(stack)
        run = labkit.load_test(stack, backend.search, vus=100)

    It tries each request, and prints one response to each and the parameters that it has found. The users that it
    registers stay in your table.

    Args:
        stack: from `labkit.compose`.
        deadline_s: how long to wait for a backend that is still starting.
        other_urls: addresses to try if no service of the project is the backend.
        parameters: what you know, such as `url`, `search_path` or `token_header`; see docs/lab_4_parameters.md.

    Raises BadInput with each rejected request, its response, and the parameter to set.
    """
    problems = find_parameter_problems(parameters)
    if not isinstance(stack, ComposeCluster):
        problems.append("stack: expected the result of `labkit.compose`; describe another API with `labkit.http`")
    if problems:
        raise BadInput(problems)
    found = find_api(stack, parameters, deadline_s, earlier_urls=other_urls)
    print_notice(str(found))
    return Backend(stack, found)


class Backend:
    """A backend and its requests; from `labkit.find_backend`.

    Attributes:
        url: the backend's address.
        get_user, search, register: the requests, named get-user, search-users and register.
        api: the logged-in `labkit.http`, for more requests such as `backend.api.get("/friends/{id}", backend.users)`.
        users: the sampled rows that fill `{id}`, `{first}` and `{last}`.
        table, key_column: where `labkit.audit` finds the rows of `register`.
        rows: the number of rows in `table` when the backend was found.
    """

    def __init__(self, stack: Cluster, parameters: BackendApi) -> None:
        self._parameters = parameters
        self.url, self.users = parameters.url, parameters.users
        self.table, self.key_column = parameters.table, parameters.key_column
        self.rows: int = self.describe_table(stack)["rows"]
        self.api = parameters.log_in()
        self.get_user = parameters.define_get_user(self.api)
        self.search = parameters.define_search(self.api, self.users)
        self.register = parameters.define_registration(self.api)

    def __repr__(self) -> str:
        return f"<Backend at {self.api.origin.url}, table {self.table}>"

    def redirect(self, requests: Sequence[ApiRequest], url: str) -> list[ApiRequest]:
        """Log in to a second backend of the same application, and return the same reads for it, as for turns.

        Raises BadInput if `url` is this backend's address, or if the second backend does not serve the reads.
        """
        copies = [copy.copy(request) for request in waiting.list_reads(requests)]
        if url.rstrip("/") == self.url.rstrip("/"):
            raise BadInput("the second backend's address is that of the first; start another one")
        second = copy.copy(self._parameters)
        second.url = url
        api = second.log_in()
        for request in copies:
            request.api = api
        waiting.wait_for_backend(copies)
        return copies

    def describe_table(self, stack: Cluster) -> dict[str, Any]:
        """Return the current number of `rows` in `table`, and the definitions of its `indexes`."""
        with stack.primary().session() as connection:
            table = find_user_table(connection, self.table).name
            (rows,) = sql.fetch_row(connection, f"SELECT count(*) FROM {table}")
            return {"rows": rows, "indexes": [index for (index,) in connection.execute(_INDEXES, [table])]}

    def check_writes(self, stack: Cluster) -> None:
        """Register users for a second, and raise BadInput unless `labkit.audit` finds their rows on the primary."""
        run = load_test(stack, self.register, vus=1, duration_s=1, warmup_s=0, label="write check")
        failed_requests.check_requests(run)
        result = audit(run, stack, table=self.table, column=self.key_column)
        if result.lost == result.acknowledged:
            raise BadInput(f"register cannot be audited: {result.reason}", remedy=failed_requests.FIX_REQUESTS)

    def tabulate_requests(self, requests: Sequence[ApiRequest]) -> pd.DataFrame:
        """Return a table of the requests by name, with method, path, body and values. Secrets are masked."""
        texts = {request.name: describe_request(request) for request in requests}
        values = {each.name: _describe_values(texts[each.name], each._rows) for each in requests}
        return FullTextFrame({"request": texts, "values": values}).rename_axis("query")


def _describe_values(request: str, users: pd.DataFrame | None) -> str:
    """Say what fills a request's placeholders. A prefix's length decides which indexes a search can use."""
    used = [] if users is None else [name for name in users if f"{{{name}}}" in request]
    if users is None or not used:
        return ""
    text = f"from {format_quantity(len(users), 'sampled row')}"
    lengths = [users[name].astype(str).str.len().max() for name in ("first", "last") if name in used]
    return f"up to {format_quantity(int(max(lengths)), 'character')} each, {text}" if lengths else text
