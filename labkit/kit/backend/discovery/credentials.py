"""Finds the login, and the credentials with which the backend serves get-user."""

import contextlib
import itertools
from typing import Any

from labkit._internal.notices import print_notice
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import LabkitError
from labkit.kit.backend.discovery.backend_api import SEEDED_LOGIN, BackendApi
from labkit.kit.backend.discovery.openapi import LOGIN_NAME, PASSWORD, Encoding, match_names
from labkit.kit.backend.discovery.rejected_requests import may_lack_token
from labkit.kit.backend.discovery.state import Discovery, list_body_fields
from labkit.kit.backend.discovery.user_responses import User, read_user
from labkit.kit.http_api import HttpApi, Rejected, http, list_json_fields

_TOKEN_FIELD = "(?!.*(refresh|[cx]srf)).*(token|jwt|access|session(id)?|key)"  # such as accessToken or session_id


def find_login(discovery: Discovery) -> HttpApi:
    """Find the login's body and token. Return a session, which is anonymous if every login fails."""
    api = discovery.api
    bodies = discovery.list_choices("login_json", [dict(SEEDED_LOGIN), *_list_logins(discovery)])
    encodings: list[Encoding] = [discovery.get_route("login").encoding, "json", "form"]
    for index, (encoding, body) in enumerate(itertools.product(dict.fromkeys(encodings), bodies)):
        api.login_encoding, api.login_json = encoding, body
        if index == 1 and len(bodies) > 1:
            del discovery.failures["login"]  # The seeded user's password was only a guess.
        with discovery.attempt("login"):
            try:
                return api.log_in()
            except Rejected as error:
                names = match_names(_TOKEN_FIELD, list_body_fields(error.response.body))
                if not (error.response.ok and names):
                    raise
                api.propose(token_field=[*match_names("access.*", names), *names][0])
                return api.log_in()
    return http(api.url)


def _list_logins(discovery: Discovery) -> list[Any]:
    """List the bodies with which the registered user may log in."""
    fields, documented = list_json_fields(discovery.api.new_user), discovery.get_route("login").fields
    password = next((f"{{new.{name}}}" for name in match_names(PASSWORD, fields)), "secret")
    names = [*match_names(LOGIN_NAME, fields), *match_names("id", fields)]
    targets = match_names(f"{LOGIN_NAME}|(user)?id|identifier|username.*", documented)[:1]
    names.sort(key=lambda name: name not in (["id"] if match_names(".*id", targets) else targets))
    pairs = [*itertools.product(targets, names)] or [
        (target, name) for name in names for target in (name, "user_id" if name == "id" else "username")
    ]
    password_field = [*match_names(PASSWORD, documented), "password"][0]
    return [{target: f"{{new.{name}}}", password_field: password} for target, name in pairs]


def find_session(discovery: Discovery) -> HttpApi:
    """Find the credentials with which get-user serves other users, or else the user's own profile."""
    api = discovery.api
    _discard_dead_connections(api, http(api.url))
    session = find_login(discovery)
    _discard_dead_connections(api, session)
    if "login" in discovery.failures and not is_login_given(api):
        api.propose(login_path="", login_json={})
    choices = _list_credentials(discovery)
    initial = {name: getattr(api, name) for choice in choices for name in choice}
    for index, (path, choice) in enumerate(itertools.product(_list_get_paths(discovery, session), choices)):
        api.propose(get_path=path, **(initial | choice))
        with discovery.attempt("get"):
            candidate = api.log_in() if index else session
            lag_s = 0.5 if api.login_path and choice is choices[0] else 0  # A replica may lack the new token.
            _check_get_user(discovery, candidate, lag_s)
            return candidate
        if not may_lack_token("get", discovery.failures["get"]):
            break
    return session


def _discard_dead_connections(api: BackendApi, session: HttpApi) -> None:
    """Read until status 500 stops: after a node's restart, each of the backend's pooled connections fails once."""
    with contextlib.suppress(LabkitError):
        request = session.get(api.get_path, api.users)
        becomes_true_within(lambda: request.send().status != 500, 2, 0.001)


def is_login_given(api: BackendApi) -> bool:
    return any(api.given.get(name) for name in ("login_path", "login_json", "login_url"))


def _list_credentials(discovery: Discovery) -> list[dict[str, Any]]:
    """List the parameters of each way to authenticate: the token in some header, then Basic authentication."""
    headers = ["Authorization"]
    if "login" not in discovery.failures:
        headers += dict.fromkeys(name for route in discovery.routes.values() for name in route.headers)
        headers += ["Authorization:", "Authorization: Token"]
    choices: list[dict[str, Any]] = [{"token_header": name} for name in headers]
    if not is_login_given(discovery.api):
        pairs = dict.fromkeys(":".join(body.values()) for body in _list_logins(discovery))
        choices += [{"basic_auth": pair, "login_path": "", "login_json": {}} for pair in pairs]
    return choices


def _list_get_paths(discovery: Discovery, session: HttpApi) -> list[str]:
    """List the paths of get-user to try: that of any user, then that of the logged-in user."""
    api, path = discovery.api, discovery.api.get_path
    with contextlib.suppress(LabkitError):
        variants = discovery.list_read_paths("get", path)
        path = next((each for each in variants if session.get(each, api.users).send().status != 404), path)
    own_id = str(api.users.iloc[0, 0]) if None in api.login_json.values() else "{new.id}"
    return discovery.list_choices("get_path", [path, path.replace("{id}", own_id)])


def _check_get_user(discovery: Discovery, session: HttpApi, retry_s: float) -> None:
    """Read two different users, because the first may be the logged-in one. Raises Rejected."""
    api = discovery.api
    path = api.fill(api.get_path)
    is_one_profile = "{" not in path
    first, last = api.users.head(1), api.users.drop_duplicates(api.users.columns[0]).tail(1)
    logins: list[dict[Any, Any]] = [*first.to_dict("records"), *([api.new_user] if api.new_user else [])]
    # A path that the user has given, such as /user/me, may belong to a user whom labkit does not know.
    may_be_other = is_one_profile and "get_path" in api.given
    for row in (first, last):
        users = [User.from_fields(fields) for fields in (logins if is_one_profile else row.to_dict("records"))]
        request = session.get(path, row, name="get-user")
        response, field = read_user(request, users, may_be_other=may_be_other, retry_s=retry_s)
    discovery.responses["get-user"], api._user_field = response, field
    if is_one_profile:
        print_notice("Warning: get-user reads only one user's profile.", in_hand_in=True)
