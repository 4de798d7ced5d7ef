"""`labkit.find_backend`: the requests of a Compose project's backend, ready for a load test."""

import copy
import functools
from collections.abc import Sequence
from typing import Any

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.secret_masking import mask_known_secrets
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.errors import BadInput, ClusterError
from labkit.kit.backend import failed_requests, plans, sessions, statements, waiting
from labkit.kit.backend.discovery.api_discovery import find_api
from labkit.kit.backend.discovery.backend_api import BackendApi, describe_request, find_parameter_problems
from labkit.kit.backend.discovery.user_table import find_user_table
from labkit.kit.http_api import ApiRequest
from labkit.kit.load_tests import load_test
from labkit.kit.row_audit import audit

_INDEXES = "SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = %s::regclass ORDER BY 1"


def find_backend(
    stack: ComposeCluster,
    *,
    register: bool = True,
    deadline_s: float = 0,
    other_urls: Sequence[str] = (),
    **parameters: Any,
) -> Backend:
    """Find the backend of a social network in a Compose project, and its get-user, search and registration.

        backend = labkit.find_backend(stack)
        run = labkit.load_test(stack, backend.search, vus=100)

    It tries each request, and prints one response to each and the parameters that it has found. The users that it
    registers stay in your table.

    Args:
        stack: from `labkit.compose`.
        register: False finds only the reads. It registers nobody, and logs in only if the reads need that, as an
            existing user.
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
    found = find_api(stack, parameters, deadline_s, earlier_urls=other_urls, may_register=register)
    print_notice(str(found))
    return Backend(stack, found)


class Backend:
    """A backend and its requests; from `labkit.find_backend`.

    Attributes:
        url: the backend's address.
        get_user, search: the reads, named get-user and search-users.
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
        self._observed: dict[str, list[statements.ObservedStatement]] = {}  # by the result of `observe_statement`
        self._secrets: set[str] = set()  # of the observed requests, whose token a statement may look up

    @functools.cached_property
    def register(self) -> ApiRequest:
        """The request that registers a user. Raises BadInput if the backend was found with `register=False`."""
        if not self._parameters.may_register:
            raise BadInput("the registration is unknown; call `labkit.find_backend` without register=False")
        return self._parameters.define_registration(self.api)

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
        return {"rows": rows, "indexes": self._list_indexes(stack.primary())}

    def _list_indexes(self, node: Node) -> list[str]:
        with node.session() as connection:
            table = find_user_table(connection, self.table).name
            return [index for (index,) in connection.execute(_INDEXES, [table])]

    def wait_until_idle(self, stack: Cluster, deadline_s: float = 600) -> None:
        """Wait until no node has had an active statement for a second, and the backend serves the search again.

        After a load with timeouts, a backend may go on serving the abandoned requests, which would slow the next load.
        Raises WaitTimeout if the nodes stay busy for `deadline_s`, and BadInput if the search then fails.
        """
        sessions.wait_for_idle_nodes(stack, deadline_s)
        waiting.wait_for_backend([self.search])

    def reset_connections(self, stack: Cluster) -> None:
        """End the backend's idle sessions with pg_terminate_backend, and wait until it serves the search again.

        Call this if the backend ignores a new index. A session whose prepared statement has switched to a generic plan
        keeps to generic plans, which cannot use a B-tree index for `LIKE $1`. The backend's sessions are those with the
        role, address and application_name of one that is busy during the search, except for psql, pgAdmin and similar
        tools. Behind a pooler, they are the pooler's. A session in a transaction is ended only if that has not written.
        Raises BadInput if the backend does not reconnect within 60 s.
        """
        waiting.wait_for_backend([self.search])
        ended = sessions.end_pooled_sessions(stack, self.search)
        waiting.wait_for_backend([self.search], ended_sessions=ended)

    def observe_statement(self, stack: Cluster, request: ApiRequest) -> str:
        """Send a read, and return the statements on `table` that PostgreSQL has logged for it, separated by semicolons.

        After the login, every node has `log_statement = 'all'` for the moment of one request, so its log also gets the
        other clients' statements of that moment. The setting is restored after an error or a signal; if Python is
        killed, the next call restores it, as does the start of lab 4 or 6. The request's token is masked in the result.

        If the setting cannot be changed, or the log is not on stderr in English, this sends the read for two seconds
        instead, and returns the statement that pg_stat_activity showed most often. `explain` then needs `values`.

        Raises BadInput if there was no statement, or if `track_activity_query_size` has truncated it.
        """
        waiting.wait_for_backend(waiting.list_reads(request))
        observed = statements.observe_statements(stack, request, self.table)
        self._secrets.update(request.prepare_for_load().template.list_secrets())
        texts = [mask_known_secrets(statement.text, self._secrets) for statement in observed]
        joined = ";\n".join(text.removesuffix(";") for text in texts)
        self._observed |= {text: [statement] for text, statement in zip(texts, observed, strict=True)}
        self._observed[joined] = observed
        return joined

    def explain(self, stack: Cluster, statement: str, values: Sequence[Any] | None = None) -> str:
        """Run EXPLAIN ANALYZE on the primary, in a read-only transaction, and return each statement's custom plan.

            print(backend.explain(stack, backend.observe_statement(stack, backend.search)))

        `statement` is one statement, or a result of `observe_statement`. The schema of `table` is on the search_path.

        `values` are those of `$1`, `$2` and so on, such as `["{first}%", "{last}%", 50]`; the first row of `users`
        fills the placeholders. By default, they are the values that `observe_statement` saw. The server infers their
        types, and gets `text` where it cannot. Each plan begins with its values.

        Raises BadInput if a value is missing, a placeholder is unknown or the server rejects the statement, and
        ClusterError if a running replica has other indexes on `table` than the primary.
        """
        primary = stack.primary()
        for replica in stack.replicas():
            if self._list_indexes(replica) != self._list_indexes(primary):
                reason = f"the indexes of {self.table} differ from the primary's; check that this replica streams"
                raise ClusterError(reason, node=replica.name)
        observed = self._observed.get(statement) or [statements.ObservedStatement(statement)]
        bindings = plans.choose_values(observed, values, self.users.iloc[0].to_dict())
        with primary.session() as connection:
            table = find_user_table(connection, self.table).name
        return plans.explain_statements(primary, table, observed, bindings, self._secrets)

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
