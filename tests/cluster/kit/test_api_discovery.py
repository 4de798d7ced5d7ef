"""`labkit.find_backend` finds the parameters of imitated backends, or names those to edit."""

import contextlib
import json
from functools import partial
from types import SimpleNamespace
from urllib.parse import urlencode, urlsplit

import psycopg
import pytest

import labkit
from labkit.clusters.replication import stall_diagnosis
from labkit.clusters.waiting import wait_until
from labkit.kit.backend import backend as backend_module
from labkit.kit.backend.discovery import backend_location, rejected_requests, trial_commits
from labkit.kit.backend.discovery.api_discovery import find_api
from labkit.kit.backend.discovery.backend_api import API_PARAMETERS
from labkit.kit.backend.waiting import wait_for_backend
from labkit.labs.own_stack import kill_plan
from tests.fixtures.imitated_apis import Backend, serve

# fmt: off
APIS = {
    "s01": Backend("firstName? lastName? username? password birthday:date? gender:enum? interests:list? city?",
                   key="", login="username=username", token="cookie", search="firstname lastname"),
    "s03": Backend("first_name? second_name? age:int? birthdate? biography? city? password?", traits="strict-body"),
    "s05": Backend("first_name? second_name? birthdate? biography? city? email? password?", login="email=email"),
    "s07": Backend("name surname login password age:int gender interests:list city?",
                   "/users/register /login /users/{id} /users/search", "/v3/api-docs", key=".",
                   login="username=login", token="cookie", auth="basic", traits="form hidden-login"),
    "s09": Backend("first_name second_name birthdate:date biography city password"),
    "s11": Backend("first_name last_name birthdate:stamp male:bool hobby city password",
                   "/User/register /Login /User/get/{id} /User/search", "/swagger/v1/swagger.json", key=".",
                   token=".", auth="x-token", search="firstName lastName", traits="lax-search"),
    "s13": Backend("first_name second_name age:int? birthdate:stamp biography? city? password",
                   "/v1/Users/register /v1/Login /v1/Users/get/{id} /v1/Users/search", "/docs/v1/swagger.json",
                   auth="bearer", search="Firstname Lastname", traits="elsewhere"),
    "s15": Backend("first_name second_name password birthdate:naive biography? city? gender:enum?",
                   "/api/v1/user/register /api/v1/login /api/v1/user/get/{user_id} /api/v1/user/search",
                   "/openapi.json", search="first_name second_name", traits="404"),
    "s17": Backend("first_name second_name birthdate:stamp biography? city password",
                   "/user/register /user/login /user/get/{id} /user/search", "/openapi.json", key="id",
                   auth="bearer", search="first_name second_name", traits="own lax-search"),
    "s19": Backend("firstName? lastName? username email:email password birthDate:date? gender? interests:list? city?",
                   "/auth/register /auth/login /profiles/{userId} /profiles/search", "/api/docs-json", key="id",
                   login="username=username", token="access_token", auth="bearer", traits="strict-body"),
    "s21": Backend(search="first_name second_name", traits="lax-search"),
    "s23": Backend("first_name:min3 second_name:min3 birthdate:date biography:min3 city:min3 password",
                   key="userId", traits="strict-body"),
    "oauth": Backend("givenName:letters familyName:letters email:email password:min25 sex:enum born:zoned",
                     "/accounts /auth/token /accounts/{key} /accounts/find", "/openapi.json", key="data.user.id",
                     login="username=email", token="data.accessToken", auth="X-Key", search="givenName familyName",
                     traits="form scheme long-search", base="/social"),
    "plural": Backend("first_name last_name birth_date:date email:email password",
                      "/user/register /login /users/{id} /users/search", login="email=email", auth="bearer"),
    "keyless": Backend("first_name:letters second_name:letters biography password",
                       key="", token="cookie", auth="Cookie", base="/api/v1"),
    "form": Backend("name surname handle:max12 phone:phone password:outdated", document="/api/swagger-json",
                    login="phone=phone", auth="bearer", encoding="form"),
    "key-in-list": Backend(key="0"),
    "undocumented-form": Backend(auth="bearer", encoding="form"),
    "query": Backend("name surname username:max12 password:strong", document="/api/v1/v3/api-docs", key="",
                     login="username=username", auth="bearer", base="/api/v1", encoding="query"),
    "unusual-document": Backend(routes="/signup /signin /people/{id} /people/find", document="/spec"),
}
# fmt: on


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=0) as cluster:
        yield cluster


@pytest.fixture
def start(servers):
    with contextlib.ExitStack() as stack:

        def start_backend(backend):
            backend.create_table(stack.enter_context(servers.primary().connect()))
            backend.other_url = stack.enter_context(serve(backend.log_in))
            return {"url": stack.enter_context(serve(backend.respond))}

        yield start_backend


@pytest.fixture
def find_backend(servers, monkeypatch):
    """Return `labkit.find_backend` for the embedded servers, which suffice if `url` is given."""
    monkeypatch.setattr(backend_module, "ComposeCluster", labkit.Cluster)
    return partial(labkit.find_backend, servers)


@pytest.mark.parametrize("name", APIS)
def test_api_works_after_the_named_edits_and_with_the_pasted_block(servers, start, find_backend, name, capsys):
    given = start(backend := APIS[name])
    edits = {
        "s11": {"token_header": "x-token"},
        "s13": {"login_url": backend.other_url},
        "unusual-document": {"openapi_path": "/spec"},
    }.get(name, {})
    for parameter in edits:
        with pytest.raises(labkit.BadInput, match=parameter):
            find_api(servers, given)
    if "openapi_path" in edits:
        backend.posts.clear()  # Without the document, the course's routes were tried.
    api, pasted = find_api(servers, given | edits), {}
    exec(str(api), {}, pasted)
    assert tuple(pasted) == API_PARAMETERS
    for found in (labkit.Backend(servers, api), find_backend(**pasted)):
        assert all(request.send().ok for request in (found.get_user, found.search, found.register, found.register))
    assert (api.table, api.key_field, list(api.search_query)) == ('"App"."Users"', backend.key, backend.search.split())
    assert api.key_column == {"s01": "username", "query": "username", "keyless": "biography"}.get(name, "id")
    assert backend.posts == {backend.base + path for path in backend.routes.split()[:2]}
    assert ("Warning" in capsys.readouterr().out) == (name == "s17")


COURSE = "first_name second_name birthdate:date biography city password"
NO_KEY = {"key": "", "document": "/openapi.json"}


def alter_columns(servers, *changes):
    for change in changes:
        servers.primary().sql(f'ALTER TABLE "App"."Users" {change}')


def reject_database_errors(backend):
    """Respond with status 500 to a value that does not fit its column."""
    register = backend.register

    def register_or_fail(values):
        try:
            return register(values)
        except psycopg.DataError:
            return 500, "internal error"

    backend.register = register_or_fail
    return backend


def test_fields_are_combined_without_a_document_and_fit_their_columns(servers, start):
    fields = "first_name last_name password gender:enum age:int city"
    given = start(reject_database_errors(Backend(fields, traits="strict-body")))
    servers.primary().sql("""CREATE TYPE "App".sex AS ENUM ('MALE', 'FEMALE')""")
    types = ['ALTER gender TYPE "App".sex USING NULL', "ALTER age TYPE int USING NULL", "ALTER city TYPE varchar(3)"]
    alter_columns(servers, *types, "ADD is_admin bool, ADD created_at date, ADD rating int")
    api = find_api(servers, given | {"login_path": ""})
    assert all(request.send().ok for request in [api.define_registration(api.log_in())] * 2)
    assert {"is_admin", "created_at"}.isdisjoint(api.register_json)


def test_sent_field_is_made_unique_if_no_key_is_returned(servers, start):
    api = find_api(servers, start(Backend("name:letters surname:letters city? password", **NO_KEY)))
    assert (api.sent_key_field, api.key_column, api.register_json["city"]) == ("city", "city", "U{n}")
    run = labkit.load_test(servers, labkit.Backend(servers, api).register, rate=40, duration_s=0.5, warmup_s=0)
    audit = labkit.audit(run, on=servers.primary(), table=api.table, column=api.key_column)
    assert audit.acknowledged > 0
    assert audit.lost == 0


def test_given_parameters_decide_which_field_is_made_unique(servers, start):
    given = start(Backend("name surname city password", **NO_KEY))
    assert find_api(servers, given | {"sent_key_field": "city"}).register_json["city"] == "U{n}"
    with pytest.raises(labkit.BadInput, match="sent_key_field"):
        find_api(servers, given | {"register_json": dict.fromkeys(["name", "surname", "city", "password"], "Ann")})


def test_missing_key_is_reported_with_the_accepted_body_if_no_field_takes_digits(servers, start):
    with pytest.raises(labkit.BadInput, match="sent_key_field") as raised:
        find_api(servers, start(Backend("name:letters surname:letters password", **NO_KEY)))
    (problem,) = raised.value.problems
    assert '"surname":"Labkit"' in problem


@pytest.mark.parametrize("status", [401, 404, 429])
def test_other_fields_are_not_tried_if_the_fields_are_not_the_problem(servers, start, status):
    backend, bodies = Backend(f"{COURSE} gender"), []
    backend.register = lambda body: bodies.append(json.dumps(body)) or (status, "")
    with pytest.raises(labkit.BadInput, match=f"status {status}"):
        find_api(servers, start(backend))
    assert not any("gender" in body and "biography" in body for body in bodies)


def test_given_values_keep_their_meaning_and_their_secrets(servers, start, find_backend):
    given = start(Backend(auth="bearer"))
    servers.primary().sql("""UPDATE "App"."Users" SET password = '{hunter2}' || id""")
    api = find_api(servers, given | {"login_json": {"id": None, "password": "{hunter2}1"}})
    assert "hunter2" not in str(api)
    assert api.register_json == {"first_name": "{first}", "second_name": "{last}{n}", "password": "secret"}
    wrong = {"login_path": "", "key_field": "request_id", "table": "none", "users_sql": "SELECT x", "key_column": "x"}
    wrong["openapi_path"] = "/none"
    for name, value in (wrong | {"login_json": {"id": 1, "password": "hunter2"}, "basic_auth": 1}).items():
        with pytest.raises(labkit.BadInput, match=name) as raised:
            find_backend(**given | {name: value})
        assert "hunter2" not in str(raised.value)


def test_seeded_login_is_kept_if_it_works(servers, start):
    given = start(Backend(auth="bearer"))
    servers.primary().sql("""UPDATE "App"."Users" SET password = 'secret'""")
    assert find_api(servers, given).login_json == {"id": None, "password": "secret"}


def test_all_rejections_are_explained_at_once(servers, start):
    given = start(APIS["s15"]) | {"get_path": "/u/{id}", "search_query": {"q": "{last}"}}
    with pytest.raises(labkit.BadInput) as raised:
        find_api(servers, given | {"register_json": {"nick": "Ann", "password": "hunter2"}})
    register, get, search = raised.value.problems
    assert all(word in register for word in ("Ann", "invalid data", "birthdate", "register_json"))
    assert all(word in get for word in ("/u/1", "/user/get/{user_id}", "/api/v1/user/get/{id}", "get_path"))
    assert all(word in search for word in ("q=Or", "second_name", "search_query"))
    assert "hunter2" not in register


@pytest.mark.parametrize(
    ("backend", "parameter"),
    [
        (Backend("name surname password nick:phone", auth="bearer"), "register_json"),
        (Backend(auth="bearer", traits="elsewhere"), "login_url"),
    ],
)
def test_reads_without_a_login_point_to_the_first_problem(servers, start, backend, parameter):
    respond = backend.respond
    backend.respond = lambda *request: (422, "no token") if (got := respond(*request)) == (401, "log in") else got
    with pytest.raises(labkit.BadInput) as raised:
        find_api(servers, start(backend))
    first, get, search, _no_document = raised.value.problems
    assert parameter in first
    assert all("without a login" in read for read in (get, search))


@pytest.mark.parametrize(
    ("routes", "parameter", "path"),
    [("/join /login", "register_path", "/api/join"), ("/user/register /enter", "login_path", "/api/enter")],
)
def test_post_routes_are_listed_if_the_document_lacks_the_tried_path(servers, start, routes, parameter, path):
    backend = Backend(routes=f"{routes} /user/get/{{id}} /user/search", document="/openapi.json", auth="bearer")
    backend.base = "/api"
    with pytest.raises(labkit.BadInput, match=f"(?s)POST routes.*{path}.*{parameter}"):
        find_api(servers, given := start(backend))
    find_api(servers, given := given | {parameter: path})
    with pytest.raises(labkit.BadInput) as raised:
        find_api(servers, given | {"register_json": {"nick": "Ann"}})
    assert "POST routes" not in str(raised.value)


def test_error_with_status_200_is_quoted_until_token_header_is_set(servers, start, capsys):
    given = start(Backend(auth="Auth-Token", traits="always-200"))
    with pytest.raises(labkit.BadInput, match=r'(?s)status 200.*"message": "log in".*set token_header'):
        find_api(servers, given)
    assert "Warning" not in capsys.readouterr().out
    api = find_api(servers, given | {"token_header": "Auth-Token"})
    assert api.get_path == "/user/get/{id}"
    shown = [line.split()[1] for line in capsys.readouterr().out.splitlines()]
    assert shown == ["register", "get-user", "search-users"]


def test_load_counts_errors_with_status_200_as_failed(servers, start, find_backend):
    backend, served = Backend(auth="bearer", traits="always-200"), []
    respond = backend.respond

    def respond_and_record(*request):
        response = respond(*request)
        if request[0] == "GET":  # Each load also logs in.
            served.append(response)
        return response

    backend.respond = respond_and_record
    get_user = find_backend(**start(backend)).get_user
    for auth, is_error in (("bearer", False), ("Auth-Token", True)):
        backend.auth = auth
        served.clear()
        (row,) = labkit.load_test(servers, get_user, rate=40, duration_s=0.5, warmup_s=0).table().itertuples()
        assert {"code" in body for _, body in served} == {is_error}
        assert row.errors == (row.requests if is_error else 0)


@pytest.mark.parametrize("password", ["secret", "unknown"])
def test_only_the_own_profile_is_read_if_others_get_an_error_with_status_200(servers, start, password, capsys):
    given = start(Backend(auth="bearer", traits="own always-200"))
    servers.primary().sql(f"""UPDATE "App"."Users" SET password = '{password}'""")
    api = find_api(servers, given)
    assert api.get_path == ("/user/get/1" if password == "secret" else "/user/get/{new.id}")
    assert "id" in labkit.Backend(servers, api).get_user.send().json()
    assert "only one user's profile" in capsys.readouterr().out


def test_shown_responses_have_no_secrets(servers, start, capsys):
    backend = Backend(auth="bearer")
    respond = backend.respond

    def respond_with_secrets(method, target, headers, body):
        status, value = respond(method, target, headers, body)
        secrets = {"password_hash": "hunter2", "echo": headers.get("Authorization")}
        return status, value | secrets if isinstance(value, dict) else value

    backend.respond = respond_with_secrets
    find_api(servers, start(backend))
    shown = capsys.readouterr().out
    assert shown.count("password_hash") == 2
    assert not any(secret in shown for secret in ("hunter2", "t0ken"))


def test_ignored_search_parameters_give_a_warning(servers, start, capsys):
    find_api(servers, start(Backend(search="a b", traits="lax-search")))
    assert "search_query" in capsys.readouterr().out


def test_backend_is_found_among_published_ports(servers, start, monkeypatch):
    def publish(image, url):
        ports = {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": url.rpartition(":")[2]}]}
        attrs = {"Config": {"Image": image}, "NetworkSettings": {"Ports": ports}}
        attrs["HostConfig"] = {"NetworkMode": "bridge", "PortBindings": ports}
        return SimpleNamespace(container=lambda: SimpleNamespace(attrs=attrs, status="running"))

    url, seen = start(Backend(auth="bearer"))["url"], set()
    with (
        serve(lambda *_: seen.add("grafana") or (200, {})) as grafana,
        serve(lambda method, *_: seen.add(method) or (200, "any path")) as page,
        serve(lambda method, *_: seen.add(method) or (302, "", f"Location: {grafana}")) as proxy,
    ):
        monkeypatch.setattr(backend_location, "DEFAULT_URL", grafana)
        monkeypatch.setattr(backend_location, "_STARTUP_S", 0)
        urls = {"grafana/grafana:11": grafana, "haproxy": page, "nginx": proxy, "redis-homework-app": url}
        stack = SimpleNamespace(primary=servers.primary, containers={name: publish(name, urls[name]) for name in urls})
        assert find_api(stack, {}).url == url
        stack.containers.popitem()
        with pytest.raises(labkit.BadInput, match="url"):
            find_api(stack, {})
    assert seen == {"GET"}


@pytest.mark.parametrize("proof", ["first_name = 'Anna'", "password = 'secret'"])
def test_server_on_the_host_gets_no_registration_until_it_knows_the_users(servers, start, monkeypatch, proof):
    monkeypatch.setattr(backend_location, "DEFAULT_URL", url := start(backend := Backend(traits="names"))["url"])
    monkeypatch.setattr(backend_location, "_STARTUP_S", 0)
    stack = SimpleNamespace(primary=servers.primary, containers={})
    servers.primary().sql("""UPDATE "App"."Users" SET first_name = 'Vera'""")
    for given in ({}, {"login_path": ""}):
        with pytest.raises(labkit.BadInput, match="set url"):
            find_api(stack, given)
    assert backend.posts == {"/login"}
    servers.primary().sql(f'UPDATE "App"."Users" SET {proof}')
    assert find_api(stack, {}).url == url


def test_registration_that_reads_a_lagging_replica_is_sent_again(start, find_backend):
    wait_for_backend([find_backend(**start(Backend(traits="lagging"))).register])


def test_wait_keeps_a_token_until_the_replica_has_it():
    statuses = []

    def respond(method, *_):
        if method == "POST":
            statuses[:] = [401]
            return 200, {"token": "t0ken"}
        return statuses.pop() if statuses else 200, {}

    with serve(respond) as url:
        wait_for_backend([labkit.http(url).login("/login").get("/user")])


def test_wait_outlasts_a_restart_but_not_a_rejection():
    statuses = iter([503, 422])
    with serve(lambda *_: (next(statuses, 200), {})) as url, pytest.raises(labkit.BadInput, match="status 422"):
        wait_for_backend([labkit.http(url).get("/user")])


@pytest.mark.parametrize(("auth", "posts"), [("", set()), ("bearer", {"/login"})])
def test_reads_are_found_without_a_registration_or_a_needless_login(servers, start, find_backend, auth, posts, capsys):
    given = start(backend := Backend(auth=auth))
    servers.primary().sql("""UPDATE "App"."Users" SET password = 'secret'""")
    found = find_backend(register=False, **given)
    wait_for_backend([found.get_user, found.search])
    assert (backend.posts, found.rows) == (posts, 300)
    assert "register" not in capsys.readouterr().out
    with pytest.raises(labkit.BadInput, match="register=False"):
        found.register.send()


def test_reads_without_a_registration_ask_for_an_existing_users_login(servers, start, find_backend):
    given = start(backend := Backend(auth="bearer"))
    servers.primary().sql("""UPDATE "App"."Users" SET password = 'hunter2'""")
    with pytest.raises(labkit.BadInput, match="login_json must have the credentials"):
        find_backend(register=False, **given)
    assert find_backend(register=False, login_json={"id": 7, "password": "hunter2"}, **given).search.send().ok
    assert backend.posts == {"/login"}


def move_search_to_body(backend, method):
    """Make a backend take the names in a JSON body. Its document also offers other lists and searches."""
    respond, write_document = backend.respond, backend.write_document
    body = {"content": {"application/json": {"schema": {"properties": {name: {} for name in backend.search.split()}}}}}
    paths = {
        "/user/search": {method.lower(): {"requestBody": body}},
        "/users": {"get": {}},
        "/post/search": {"get": {}},
    }

    def respond_to_body(sent_method, target, headers, text):
        if urlsplit(target).path != "/user/search":
            return respond(sent_method, target, headers, text)
        if sent_method != method or not text:
            return 405, "expected another method, or a body"
        return respond("GET", f"/user/search?{urlencode(json.loads(text))}", headers, "")

    backend.respond = respond_to_body
    backend.write_document = lambda: write_document() | {"paths": write_document()["paths"] | paths}
    return backend


@pytest.mark.parametrize("method", ["POST", "GET"])
@pytest.mark.parametrize("document", ["/openapi.json", ""])
def test_search_with_a_body_is_found_or_stated(servers, start, find_backend, method, document, capsys):
    given = start(move_search_to_body(Backend(document=document, search="givenName familyName"), method))
    body, pasted = {"givenName": "{first}", "familyName": "{last}"}, {}
    if not document:
        with pytest.raises(labkit.BadInput, match="search_json and search_method"):
            find_api(servers, given)
        given |= {"search_json": body, "search_method": method.lower()}
    exec(str(find_api(servers, given)), {}, pasted)
    found, request = find_backend(**pasted), f"{method} /user/search {json.dumps(body)}"
    table = found.tabulate_requests([found.get_user, found.search])
    assert list(table["request"]) == ["GET /user/get/{id}", request]
    assert table["values"]["search-users"].startswith("up to 3 characters each")
    assert found.search.read_only
    assert found.search.send().json()
    assert "Warning" not in capsys.readouterr().out


def describe_query(*names):
    return {"get": {"parameters": [{"name": name, "in": "query", "required": True} for name in names]}}


@pytest.mark.parametrize("fields", [("userId",), ("userId", "first_name", "last_name")])
def test_given_search_path_does_not_get_the_fields_of_another_route(servers, start, fields):
    backend = Backend(document="/openapi.json", traits="lax-search")
    backend.write_document = lambda: {"paths": {"/profile": describe_query(*fields)}}
    api = find_api(servers, start(backend) | {"search_path": "/user/search"})
    assert api.search_query == {"first_name": "{first}", "last_name": "{last}"}


def test_search_without_a_name_gives_a_warning_unless_its_fields_are_given(servers, start, capsys):
    backend = Backend(document="/openapi.json", search="a b", traits="lax-search")
    backend.write_document = lambda: {"paths": {"/user/search": describe_query("limit")}}
    find_api(servers, given := start(backend))
    assert "search_query" in capsys.readouterr().out
    find_api(servers, given | {"search_query": {"limit": 5}})
    assert "Warning" not in capsys.readouterr().out


def test_restart_is_awaited_and_each_wait_is_announced(start, find_backend, monkeypatch):
    backend, notices = Backend(), []
    respond = backend.respond
    backend.respond = lambda *request: respond(*request) if notices else (503, "starting")
    monkeypatch.setattr(backend_location, "_STARTUP_S", 0)
    monkeypatch.setattr(rejected_requests, "_NOTICE_AFTER_S", 0.5)
    monkeypatch.setattr(rejected_requests, "print_notice", notices.append)
    found = find_backend(deadline_s=60, **start(backend))
    assert found.search.method == "GET"
    assert "60 s" in notices.pop()
    wait_for_backend([found.get_user, found.search])
    assert len(notices) == 1


@pytest.fixture
def connection_of_role_with_local_commits(servers):
    primary = servers.primary()
    primary.sql("CREATE ROLE backend LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_write_all_data")
    primary.sql("ALTER ROLE backend SET synchronous_commit = local")
    with psycopg.connect(
        primary._own_conninfo("admin"), user="backend", password="secret", autocommit=True
    ) as connection:
        source = connection.execute("SELECT source FROM pg_settings WHERE name = 'synchronous_commit'").fetchone()
        assert source == ("user",)
        yield connection
    primary.sql("DROP ROLE backend")


@pytest.mark.parametrize(("step", "local_commits_of"), [("start", "role"), ("kill", "session")])
def test_missing_sync_replica_stops_the_lab_only_if_a_registration_waits(
    servers, start, find_backend, request, step, local_commits_of, monkeypatch, capsys
):
    monkeypatch.setattr(trial_commits, "GRACE_PERIOD_S", 0.1)
    diagnose = partial(stall_diagnosis.diagnose_waiting_commits, deadline_s=0)
    monkeypatch.setattr(trial_commits, "diagnose_waiting_commits", diagnose)
    primary, given = servers.primary(), start(backend := Backend())
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    if local_commits_of == "role":
        backend.connection = request.getfixturevalue("connection_of_role_with_local_commits")
    else:
        backend.connection.execute("SET synchronous_commit = local")
    try:
        primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'; SELECT pg_reload_conf()")
        wait_until(lambda: diagnose(primary), 30, "the reload")
        steps = {"start": partial(find_backend, **given)}
        steps["kill"] = partial(kill_plan.wait_for_registration, primary, steps["start"]().register, "keep")
        steps[step]()
        assert "absent" in capsys.readouterr().out
        backend.connection.execute("SET synchronous_commit = on")
        with pytest.raises(labkit.BadInput, match=f"absent.*{backend.connection.info.backend_pid}"):
            steps[step]()
        assert list(primary.sql(waiting).pid) == [backend.connection.info.backend_pid]
    finally:
        primary.sql("ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf()")
        wait_until(lambda: primary.sql(waiting).empty, 30, "the end of the wait")
