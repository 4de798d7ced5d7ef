"""The state that the steps of the discovery share."""

import contextlib
from collections.abc import Iterator
from typing import Any

from labkit._internal.untrusted_json import parse_json
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError, LabkitError
from labkit.kit.backend.discovery.backend_api import BackendApi
from labkit.kit.backend.discovery.openapi import Route
from labkit.kit.backend.discovery.trial_commits import TrialCommits
from labkit.kit.backend.discovery.user_table import SEARCH_LETTERS, find_user_table
from labkit.kit.http_api import ApiResponse, list_json_fields


class Discovery:
    """The search for one backend's parameters. Each step leaves its result in `api`, or its error in `failures`."""

    def __init__(self, primary: Node, connection: sql.Connection, api: BackendApi) -> None:
        self.primary, self.connection, self.api = primary, connection, api
        self.trial_commits = TrialCommits(primary)
        self.routes: dict[str, Route] = {}
        self.failures: dict[str, LabkitError] = {}
        self.responses: dict[str, ApiResponse] = {}  # an accepted one for each request's name
        self.key_problems: list[str] = []
        self.table = find_user_table(connection, api.given.get("table"))
        self.id_column = next(iter([*self.table.keys, *self.table.columns]))
        self.sample_users()

    def get_route(self, role: str) -> Route:
        """Return the documented route, or an empty one."""
        return self.routes.get(role, Route(""))

    def list_choices(self, parameter: str, choices: list[Any]) -> list[Any]:
        """List the values to try: the one that the user has given, or else the distinct `choices`."""
        distinct = {repr(choice): choice for choice in choices}
        return [self.api.given[parameter]] if parameter in self.api.given else list(distinct.values())

    def list_read_paths(self, role: str, path: str) -> list[str]:
        """List the paths to try for a read. An undocumented one has variants, such as /users/{id}."""
        plural = path.replace("/user/", "/users/")
        variants = [path, plural, path.replace("/get/", "/"), plural.replace("/get/", "/")]
        return self.list_choices(f"{role}_path", [path] if role in self.routes else variants)

    @contextlib.contextmanager
    def attempt(self, role: str) -> Iterator[None]:
        """Suppress a request's error, and keep the first one until an attempt succeeds."""
        try:
            yield
            self.failures.pop(role, None)
        except LabkitError as error:
            self.failures.setdefault(role, error)

    def sample_users(self, letters: int = SEARCH_LETTERS) -> None:
        """Set `api.users`, with the first `letters` of their names. Raises BadInput."""
        api = self.api
        query = api.users_sql if "users_sql" in api.given else self.table.write_sample_query(self.id_column, letters)
        if query != api.users_sql or not hasattr(api, "users"):
            try:
                api.users_sql, api.users = query, self.primary.sql(query)
            except ClusterError as error:
                raise BadInput(f"users_sql: {error.reason}") from None
            if api.users is None or api.users.empty:
                raise BadInput(f"users_sql found no user; fill {self.table.name}, or set database, table or users_sql")


def list_body_fields(body: bytes) -> list[str]:
    """List the fields of a body, or none if it is not a JSON object."""
    with contextlib.suppress(ValueError):
        return list_json_fields(parse_json(body))
    return []
