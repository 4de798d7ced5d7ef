"""Finds a registration that the backend accepts, and the key that identifies its row."""

import contextlib
import itertools
import json
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from labkit.clusters import sql
from labkit.errors import BadInput, LabkitError
from labkit.kit import key_lookup
from labkit.kit.backend.discovery.backend_api import encode_fields
from labkit.kit.backend.discovery.credentials import find_login
from labkit.kit.backend.discovery.openapi import LOGIN_NAME, PASSWORD, Encoding, match_names
from labkit.kit.backend.discovery.registration_bodies import RegistrationBodies
from labkit.kit.backend.discovery.rejected_requests import UNAUTHORIZED, get_status
from labkit.kit.backend.discovery.state import Discovery, list_body_fields
from labkit.kit.backend.discovery.user_table import UserTable
from labkit.kit.http_api import ApiResponse, HttpApi, Rejected, http, send_once
from labkit.loadgen.http_api.templates import TemplateCompiler
from labkit.loadgen.http_api.workload import choose_first_unique_number
from labkit.results.key_log import WHOLE_BODY, find_field, read_response_key

_NO_ROUTE = (404, 405)
_RETURNED_KEY = ".*id|key|data|result|user|value"
_REGISTER_ATTEMPTS = 20  # for a backend that adds the row, and then misses it on a lagging replica


class _Registration(NamedTuple):
    """An accepted registration. `sent_json` has its fields as JSON, however they were sent."""

    sent_json: bytes
    response: ApiResponse

    def read_key(self, field: str, sent_field: str) -> str | None:
        return read_response_key(self.response.body, field) if field else read_response_key(self.sent_json, sent_field)


class _RowAddedError(Rejected):
    """The backend adds the row, and yet responds with an error."""


def find_registration(discovery: Discovery) -> None:
    """Find a body that the backend accepts, and whose row labkit can find by a returned or a sent key."""
    api, bodies = discovery.api, RegistrationBodies(discovery)
    (first_xid,) = sql.fetch_row(discovery.connection, "SELECT txid_snapshot_xmin(txid_current_snapshot())")
    registrar = _Registrar(discovery)
    registrations = _try_usual_bodies(registrar, bodies) or _try_other_fields(registrar, bodies)
    if not registrations or _find_key(discovery, registrations, first_xid):
        return
    accepted_body = api.register_json
    for body in bodies.list_with_unique_field(accepted_body):
        with contextlib.suppress(LabkitError):
            if _find_key(discovery, registrar.register_twice(api.register_encoding, body), first_xid):
                return
    api.register_json = accepted_body
    discovery.key_problems.append(_describe_missing_key(discovery.table, registrations[0].response))


class _Registrar:
    """Sends registrations, and logs in if the backend demands it."""

    def __init__(self, discovery: Discovery) -> None:
        self.discovery, self._session = discovery, http(discovery.api.url)

    def combine_with_encodings(self, bodies: list[Any]) -> Iterable[tuple[Encoding, Any]]:
        route = self.discovery.get_route("register")
        encodings: list[Encoding] = [route.encoding, "json"] if route.fields else [route.encoding, "json", "form"]
        return itertools.product(dict.fromkeys(encodings), bodies)

    def register_twice(self, encoding: Encoding, body: Any) -> list[_Registration]:
        """Register two users, because an empty unique field is accepted once. Raises Rejected."""
        discovery = self.discovery
        discovery.api.register_encoding, discovery.api.register_json = encoding, body
        try:
            first = _register(discovery, self._session)
        except Rejected as error:
            if get_status(error) not in UNAUTHORIZED:
                raise
            self._session = find_login(discovery)
            first = _register(discovery, self._session)
        return [first, _register(discovery, self._session)]


def _try_usual_bodies(registrar: _Registrar, bodies: RegistrationBodies) -> list[_Registration]:
    """Return two registrations with the first usual body that is accepted, or record the first error."""
    discovery = registrar.discovery
    for encoding, body in registrar.combine_with_encodings(bodies.list_usual()):
        with discovery.attempt("register"):
            return registrar.register_twice(encoding, body)
        if get_status(discovery.failures["register"]) in _NO_ROUTE:
            break
    return []


def _try_other_fields(registrar: _Registrar, bodies: RegistrationBodies) -> list[_Registration]:
    """Try other combinations of fields, for as long as the fields may be the reason for the rejections."""
    failures = registrar.discovery.failures
    error = failures["register"]
    for encoding, body in registrar.combine_with_encodings(bodies.list_other_combinations()):
        if not _may_object_to_fields(error):
            break
        try:
            registrations = registrar.register_twice(encoding, body)
        except LabkitError as latest:
            error = latest
        else:
            del failures["register"]
            return registrations
    return []


def _may_object_to_fields(error: LabkitError) -> bool:
    is_rejection = isinstance(error, Rejected) and not isinstance(error, _RowAddedError)
    return is_rejection and get_status(error) not in (*_NO_ROUTE, *UNAUTHORIZED, 429)


def _register(discovery: Discovery, session: HttpApi) -> _Registration:
    """Register one user. Raises Rejected."""
    api, connection, user = discovery.api, discovery.connection, discovery.api.users.sample()
    path, body = encode_fields(api.register_path, api.register_json, api.register_encoding)
    template = session.post(path, user, **body).prepare_for_load().template
    as_json = session.post(api.register_path, user, json=api.register_json).prepare_for_load().template.body
    count_sql = f"SELECT count(*) FROM {discovery.table.name}"
    for _ in range(_REGISTER_ATTEMPTS):
        count, number = connection.execute(count_sql).fetchone(), b"%d" % choose_first_unique_number()
        response = discovery.trial_commits.send(partial(send_once, session.origin, template, number=number))
        if response.ok:
            return _Registration(as_json.render([0], [number])[0] if as_json else b"{}", response)
        if connection.execute(count_sql).fetchone() == count:
            raise Rejected(f"register gets status {response.status}: {response.excerpt}", response)
    advice = "it does add the row; if the backend reads that row from a replica, move the reads to the primary"
    raise _RowAddedError(f"register gets status {response.status}: {response.excerpt}\n    {advice}", response)


def _find_key(discovery: Discovery, registrations: list[_Registration], first_xid: int) -> bool:
    """Find a field of the responses, or else of the requests, whose values are in two new rows of the table."""
    api, table, (sent_json, response) = discovery.api, discovery.table, registrations[0]
    api.new_user = json.loads(sent_json) if list_body_fields(sent_json) else {}
    for field, sent_field in _list_key_fields(discovery, registrations[0]):
        keys = [key for each in registrations if (key := each.read_key(field, sent_field))]
        if len(set(keys)) != 2:
            continue
        columns = table.keys if field else [*({sent_field} & {*table.columns}), *table.unique, *table.columns]
        for name in discovery.list_choices("key_column", columns):
            if column := _find_column_of_new_rows(discovery, name, keys, first_xid):
                api.propose(key_column=name, key_field=field, sent_key_field=sent_field)
                if field:
                    discovery.id_column = column
                    discovery.sample_users()
                discovery.responses["register"] = response
                api.new_user["id"] = _read_returned_id(response, field) or _fetch_id(discovery, column, keys[0])
                return True
    return False


def _describe_missing_key(table: UserTable, response: ApiResponse) -> str:
    return (
        f"register: no new row of {table.name} ({', '.join(table.columns)}) has the registration's key\n"
        f"    sent: {response.request_excerpt}\n    response: {response.excerpt}\n    change table, key_column or "
        "key_field; if the response has no key, set sent_key_field to a field of register_json that has {n}"
    )


def _list_key_fields(discovery: Discovery, registration: _Registration) -> list[tuple[str, str]]:
    """List the pairs of `key_field` and `sent_key_field` to try. One of the two is empty."""
    api, pairs = discovery.api, []
    if not api.sent_key_field:
        returned = match_names(_RETURNED_KEY, list_body_fields(registration.response.body))
        pairs += [(name, "") for name in discovery.list_choices("key_field", [*returned, WHOLE_BODY, "0.id", "0"])]
    if api.sent_key_field or not api.key_field:
        compiler = TemplateCompiler(list(api.users.columns), lambda _column: ())
        numbered = [
            name
            for name in list_body_fields(registration.sent_json)
            if compiler.compile_json(find_field(api.register_json, name)).is_numbered
            and not match_names(PASSWORD, [name])
        ]
        names = discovery.list_choices("sent_key_field", [*match_names(LOGIN_NAME, numbered), *numbered])
        pairs += [("", name) for name in names]
    return pairs


def _find_column_of_new_rows(discovery: Discovery, name: str, keys: list[str], first_xid: int) -> str | None:
    """Return the catalog's name of a column, if it has each key in a row that was written since `first_xid`."""
    with contextlib.suppress(BadInput):  # no such column, or one of another type
        column = key_lookup.find_key_column(discovery.connection, discovery.table.name, name)
        rows = key_lookup.look_up_keys(discovery.connection, column, keys).values()
        if sum((row.xmin - first_xid) % 2**32 < 2**31 for row in rows) == len(keys):
            return column.column
    return None


def _read_returned_id(response: ApiResponse, field: str) -> Any:
    """Return the id with its JSON type, which the login may need, or None if no field of the response has it."""
    is_returned = field in match_names(_RETURNED_KEY, list_body_fields(response.body))
    return find_field(response.json(), field) if is_returned else None


def _fetch_id(discovery: Discovery, key_column: str, key: str) -> Any:
    table = discovery.table
    query = f"SELECT {table.columns[discovery.id_column]} FROM {table.name} WHERE {table.columns[key_column]} = %s"
    return sql.fetch_row(discovery.connection, query, [key])[0]
