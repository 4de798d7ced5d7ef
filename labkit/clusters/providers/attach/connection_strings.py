"""Parsing and validation of $LABKIT_ATTACH, which lists the connection strings of existing servers."""

import contextlib
import http.client
import re
import sys
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import psycopg
from psycopg import ConnectionInfo, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.input_files import parse_yaml, read_text
from labkit._internal.remedies import make_env_variable_remedy, make_text_remedy
from labkit._internal.untrusted_json import parse_json
from labkit.errors import BadInput

ATTACH_VARIABLE = "LABKIT_ATTACH"
_URI_SCHEMES, _YAML_SUFFIXES = ("postgresql://", "postgres://"), (".yaml", ".yml")
_ENCODING_HINT = (
    "in a URI a password must be percent-encoded (%40 for @, %2F for /, %25 for %, %26 for &), or be stored in the "
    "file that PGPASSFILE names"
)
_MULTI_HOST_KEYWORDS = ("host", "port", "target_session_attrs", "load_balance_hosts")
_PATRONI_SCHEMES = ("http://", "https://")
_PATRONI_TIMEOUT_S = 5.0
_DEFAULT_PORT = 5432
_PATRONI_RUNNING_STATES = ("running", "streaming", "in archive recovery")
"""The states of Patroni members that accept connections; other members are starting or stopped."""


def read_connection_strings(environment: Mapping[str, str], *, pools: bool = False) -> dict[str, str]:
    """Return the connection string of each attached server, by node name.

    One entry can name several servers: a connection string with several hosts, a libpq service
    (`postgresql://?service=prod`), or the URL of a Patroni REST API. Each of those servers becomes a node. Pass
    `pools=True` if the strings may name connection poolers; one address may then appear several times.

    Raises BadInput with all problems; the messages never show a password.
    """
    value = environment.get(ATTACH_VARIABLE, "").strip()
    if not value:
        expected = (
            "their connection strings, such as 'postgresql://user@host1/labkit postgresql://user@host2/labkit', or to "
            "a YAML file that lists them"
        )
        raise BadInput("no servers to attach", remedy=make_env_variable_remedy(ATTACH_VARIABLE, expected))
    servers = []
    for name, dsn in _read_entries(value):
        servers += _expand_entry(str(name), dsn)
    strings = {name or f"pg{number}": dsn for number, (name, dsn) in enumerate(servers, 1)}

    problems = []
    for name, dsn in strings.items():
        problem = find_syntax_problem(dsn) or _find_address_problem(str(dsn))
        if problem:
            problems.append(f"{name}: {problem}")
    if problems:
        raise BadInput(problems, subject=ATTACH_VARIABLE)

    valid_strings = {name: str(dsn) for name, dsn in strings.items()}
    if not pools:
        duplicates = _find_duplicate_servers(valid_strings)
        if duplicates:
            raise BadInput(duplicates, subject=ATTACH_VARIABLE)
    return valid_strings


def _read_entries(value: str) -> list[tuple[object, object]]:
    """Return the (name, connection string) pairs in a value of LABKIT_ATTACH. An unnamed entry has the name ""."""
    if _is_yaml_path(value):
        entries: Any = _read_yaml(Path(value).expanduser())
        if isinstance(entries, dict):
            return list(entries.items())
        return [("", dsn) for dsn in entries]
    uris = value.split()
    if not all(uri.startswith((*_URI_SCHEMES, *_PATRONI_SCHEMES)) for uri in uris):
        # Require URIs: a keyword/value connection string contains spaces itself, so it cannot be split.
        raise BadInput(
            f"{ATTACH_VARIABLE} takes URIs separated by spaces, such as postgresql://user@host1/labkit, or the path of "
            "a YAML file (its name ends in .yaml), which may hold connection strings of any form. A space in a "
            "password is written %20"
        )
    return [("", uri) for uri in uris]


def _is_yaml_path(value: str) -> bool:
    """Return whether `value` names a YAML file, and is not a connection string that happens to end in .yaml."""
    return value.endswith(_YAML_SUFFIXES) and not re.search("://|password *=", value)


def derive_replicas_parameter(environment: Mapping[str, str]) -> dict[str, int]:
    """Return the number of replicas in $LABKIT_ATTACH, such as `{"replicas": 2}`; {} if the variable is invalid."""
    with contextlib.suppress(BadInput):
        return {"replicas": len(read_connection_strings(environment)) - 1}
    return {}


def _expand_entry(name: str, dsn: object) -> list[tuple[str, object]]:
    """Expand an entry of LABKIT_ATTACH into one (name, connection string) pair per server that it names.

    An invalid entry is returned unchanged, for the caller to report.
    """
    if not isinstance(dsn, str) or find_syntax_problem(dsn):
        return [(name, dsn)]
    if dsn.startswith(_PATRONI_SCHEMES):
        return [(member, make_conninfo("", **keywords)) for member, keywords in _fetch_patroni_members(dsn)]
    keywords = conninfo_to_dict(dsn)
    if service := keywords.get("service"):
        dsn = _resolve_service(str(service), dsn)
        keywords = conninfo_to_dict(dsn)
    hosts, ports = str(keywords.get("host") or "").split(","), str(keywords.get("port") or "").split(",")
    if len(hosts) == 1 or len(ports) not in (1, len(hosts)):
        return [(name, dsn)]
    # Drop the keywords that choose among hosts, such as target_session_attrs: labkit connects to every host.
    common = {keyword: value for keyword, value in keywords.items() if keyword not in _MULTI_HOST_KEYWORDS}
    addresses = zip(hosts, ports if len(ports) > 1 else ports * len(hosts), strict=True)
    return [
        (f"{name}-{i}" if name else "", make_conninfo("", **common, host=host, **({"port": port} if port else {})))
        for i, (host, port) in enumerate(addresses, 1)
    ]


def _resolve_service(service: str, dsn: str) -> str:
    """Resolve a libpq service into a full connection string, merged with the keywords of `dsn`. Raises BadInput."""
    connection = pq.PGconn.connect_start(dsn.encode())
    try:
        info = ConnectionInfo(connection)
        error_message = " ".join(info.error_message.split())
        parameters = info.get_parameters() | ({"password": info.password} if info.password else {})
    finally:
        connection.finish()
    if "host" not in parameters:
        raise BadInput(f"{ATTACH_VARIABLE}: service {service}: {error_message or 'it names no host'}")
    return make_conninfo("", **{name: value for name, value in parameters.items() if not name.startswith("service")})


def _find_duplicate_servers(strings: Mapping[Any, str]) -> list[str]:
    names: dict[tuple[str, str], list[str]] = {}
    for name, dsn in strings.items():
        keywords = conninfo_to_dict(dsn)
        address = str(keywords.get("host") or "localhost"), str(keywords.get("port") or 5432)
        names.setdefault(address, []).append(str(name))
    return [
        f"{' and '.join(duplicates)} are one server, {host}:{port}; list each once"
        for (host, port), duplicates in names.items()
        if len(duplicates) > 1
    ]


def _read_yaml(path: Path) -> list[Any] | dict[Any, Any]:
    text = read_text(path)
    try:
        content = parse_yaml(text)
    except BadInput as error:
        # Mask the text that the YAML parser quotes, which may be part of a password.
        masked = (re.sub(r"""^(not valid YAML[^'"]*)['"].*['"]""", r"\1…", message) for message in error.problems)
        raise BadInput([f"{ATTACH_VARIABLE}: {path}: {problem}" for problem in masked]) from None
    names = " ".join(map(str, content)) if isinstance(content, dict) else ""
    if not isinstance(content, list | dict) or not content or re.search("://|=", names):
        raise BadInput(
            f"{ATTACH_VARIABLE}: {path} must hold a list of connection strings, or `name: connection string` lines"
        )
    return content


def find_syntax_problem(dsn: object) -> str:
    """Return why libpq would reject or misparse a connection string; empty if it is well-formed.

    If libpq misparses a string, part of the password may end up in the host or database name, which error messages
    display. libpq's own syntax errors quote the password, so they are not passed on.
    """
    if not isinstance(dsn, str):
        return f"a connection string must be text, not a {type(dsn).__name__}"
    if dsn.startswith((*_URI_SCHEMES, *_PATRONI_SCHEMES)):
        if match := re.search(r"([,;]?)(postgres(ql)?|https?)://", dsn[1:]):
            separator = f"`{match[1]}`" if match[1] else "nothing"
            return f"two connection strings with {separator} between them; write a space"
        if dsn.startswith(_PATRONI_SCHEMES):
            return ""
        # libpq treats the text before the first @ as the credentials, unless a / comes first.
        after_login = re.sub(r"^[^@/]*@", "", dsn.partition("://")[2])
        if re.search(r"^[^?]*@", after_login):
            return f"the URI has an @ that does not end the credentials; {_ENCODING_HINT}"
    try:
        keywords = conninfo_to_dict(dsn)
    except (psycopg.ProgrammingError, UnicodeError) as error:
        unknown = re.search(r'invalid (?:URI query parameter:|connection option) "(\w+)"$', str(error).strip())
        before, _, after = dsn.rpartition(f"{unknown[1]}=") if unknown else ("", "", "")
        if unknown and "password" not in before and "@" not in after:
            return f"libpq has no keyword `{unknown[1]}`; remove it"
        quoting_hint = "after `password=` a value with spaces needs single quotes"
        hint = _ENCODING_HINT if dsn.startswith(_URI_SCHEMES) else quoting_hint
        return f"not a connection string, such as postgresql://user@host:port/database; {hint}"
    if any(re.search("://|password=", str(keywords.get(keyword))) for keyword in ("host", "dbname", "user")):
        return "its host, database or user contains another connection string or a keyword; add a space, `?` or `&`"
    return ""


def _find_address_problem(dsn: str) -> str:
    keywords = conninfo_to_dict(dsn)
    if "," in str(keywords.get("host") or ""):
        return "the connection string names several hosts, but a different number of ports"
    return "" if str(keywords.get("port") or "5432").isdecimal() else "its port is not a number"


def _fetch_patroni_members(address: str) -> list[tuple[str, dict[str, str | int]]]:
    """Return each Patroni member's name and libpq keywords, from any member's REST API (http://user@host:8008).

    Members that are not running are skipped, and named on standard error. The database, and a user or password that the
    URL omits, come from libpq's defaults: PGDATABASE, PGUSER, PGPASSFILE. Raises BadInput.
    """
    scheme, _, rest = address.rstrip("/").partition("://")
    login, _, host_and_port = rest.rpartition("@")
    user, _, password = map(unquote, login.partition(":"))
    credentials = {keyword: value for keyword, value in (("user", user), ("password", password)) if value}
    url = f"{scheme}://{host_and_port}/cluster"  # omit the credentials, which an error message would reveal
    try:
        with urllib.request.urlopen(url, timeout=_PATRONI_TIMEOUT_S) as response:
            members = parse_json(response.read())["members"]
        running = [member for member in members if "host" in member and member.get("state") in _PATRONI_RUNNING_STATES]
        if not running:
            raise LookupError("no member is running")
        left_out = [
            f"{member['name']} ({member.get('state') or 'not started'})" for member in members if member not in running
        ]
        if left_out:
            print(f"skipping members that Patroni reports as not running: {', '.join(left_out)}", file=sys.stderr)
        return [
            (
                str(member["name"]),
                {**credentials, "host": str(member["host"]), "port": int(member.get("port", _DEFAULT_PORT))},
            )
            for member in running
        ]
    except (OSError, ValueError, LookupError, TypeError, http.client.HTTPException) as error:
        remedy = make_text_remedy(
            "specify the servers themselves, or the REST API of a reachable Patroni, http://host:8008"
        )
        raise BadInput(f"{url} does not list the members of a cluster: {error!r}", remedy=remedy) from error
