"""$LABKIT_ATTACH: which servers exist already, as connection strings."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import psycopg
from psycopg import ConnectionInfo, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.documents import from_yaml, read_text
from labkit._internal.remedies import setting
from labkit.clusters.providers.attach.patroni_members import REST, members
from labkit.errors import BadInput

VARIABLE = "LABKIT_ATTACH"
_URI, _YAML = ("postgresql://", "postgres://"), (".yaml", ".yml")
_ENCODE = (
    "in a URI a password must be percent-encoded (%40 for @, %2F for /, %25 for %, %26 for &), or stand in the file "
    "that PGPASSFILE names"
)
_OF_SEVERAL = ("host", "port", "target_session_attrs", "load_balance_hosts")


def connection_strings(environment: Mapping[str, str], *, pools: bool = False) -> dict[str, str]:
    """Node name -> connection string of one server.

    A string that names several hosts stands for each of them, also where a service of libpq's does
    (`postgresql://?service=prod`), and the address of a Patroni's REST API for its members.
    With `pools`, one address may stand for several servers.
    Raises BadInput with everything that is wrong; never shows a password.
    """
    given = environment.get(VARIABLE, "").strip()
    if not given:
        to = (
            "their connection strings, such as 'postgresql://user@host1/labkit postgresql://user@host2/labkit', or to "
            "a YAML file that lists them"
        )
        raise BadInput("no servers to attach", remedy=setting(VARIABLE, to))
    is_file = given.endswith(_YAML) and not re.search("://|password *=", given)
    listed: Any = _from_file(Path(given).expanduser()) if is_file else given.split()
    if not is_file and not all(word.startswith((*_URI, *REST)) for word in listed):
        # A blank also stands between the keywords of one connection string.
        raise BadInput(
            f"{VARIABLE} takes URIs with blanks between them, such as postgresql://user@host1/labkit, or the path of a "
            "YAML file (its name ends in .yaml), which may hold connection strings of any form. A blank in a password "
            "is written %20"
        )
    named = listed.items() if isinstance(listed, dict) else [("", dsn) for dsn in listed]
    found: list[tuple[str, object]] = [each for name, dsn in named for each in _each_server(str(name), dsn)]
    strings = {name or f"pg{i}": dsn for i, (name, dsn) in enumerate(found, 1)}
    problems = [
        f"{name}: {problem}" for name, dsn in strings.items() if (problem := misread(dsn) or _of_place(str(dsn)))
    ]
    if not problems and not pools:
        problems = _named_twice({name: str(dsn) for name, dsn in strings.items()})
    if problems:
        raise BadInput(problems, subject=VARIABLE)
    return {name: str(dsn) for name, dsn in strings.items()}


def replicas_named(environment: Mapping[str, str]) -> dict[str, int]:
    """The parameter `replicas` for these servers; empty if they are not named well, which the provider will say."""
    with contextlib.suppress(BadInput):
        return {"replicas": len(connection_strings(environment)) - 1}
    return {}


def _each_server(name: str, dsn: object) -> list[tuple[str, object]]:
    """The servers that an entry stands for, each with its name, if it has one. What is no connection string stays."""
    if not isinstance(dsn, str) or misread(dsn):
        return [(name, dsn)]
    if dsn.startswith(REST):
        return [(member, make_conninfo("", **keywords)) for member, keywords in members(dsn)]
    keywords = conninfo_to_dict(dsn)
    if service := keywords.get("service"):
        dsn = _of_service(str(service), dsn)
        keywords = conninfo_to_dict(dsn)
    hosts, ports = str(keywords.get("host") or "").split(","), str(keywords.get("port") or "").split(",")
    if len(hosts) == 1 or len(ports) not in (1, len(hosts)):
        return [(name, dsn)]
    # Which of them is the primary is what is to be seen of each.
    common = {word: value for word, value in keywords.items() if word not in _OF_SEVERAL}
    each = zip(hosts, ports if len(ports) > 1 else ports * len(hosts), strict=True)
    return [
        (f"{name}-{i}" if name else "", make_conninfo("", **common, host=host, **({"port": port} if port else {})))
        for i, (host, port) in enumerate(each, 1)
    ]


def _of_service(service: str, dsn: str) -> str:
    """What libpq reads of a service in its files, with what the connection string says beside it. Raises BadInput."""
    connection = pq.PGconn.connect_start(dsn.encode())
    try:
        info = ConnectionInfo(connection)
        said = " ".join(info.error_message.split())
        found = info.get_parameters() | ({"password": info.password} if info.password else {})
    finally:
        connection.finish()
    if "host" not in found:
        raise BadInput(f"{VARIABLE}: service {service}: {said or 'it names no host'}")
    return make_conninfo(
        "", **{keyword: value for keyword, value in found.items() if not keyword.startswith("service")}
    )


def _named_twice(named: Mapping[Any, str]) -> list[str]:
    names: dict[tuple[str, str], list[str]] = {}
    for name, dsn in named.items():
        keywords = conninfo_to_dict(dsn)
        place = str(keywords.get("host") or "localhost"), str(keywords.get("port") or 5432)
        names.setdefault(place, []).append(str(name))
    return [
        f"{' and '.join(same)} are one server, {host}:{port}; name each once"
        for (host, port), same in names.items()
        if len(same) > 1
    ]


def _from_file(path: Path) -> list[Any] | dict[Any, Any]:
    text = read_text(path)
    try:
        content = from_yaml(text)
    except BadInput as error:
        # What the parser quotes may be part of a password.
        said = (re.sub(r"""^(not valid YAML[^'"]*)['"].*['"]""", r"\1…", each) for each in error.problems)
        raise BadInput([f"{VARIABLE}: {path}: {problem}" for problem in said]) from None
    names = " ".join(map(str, content)) if isinstance(content, dict) else ""
    if not isinstance(content, list | dict) or not content or re.search("://|=", names):
        raise BadInput(f"{VARIABLE}: {path} must hold a list of connection strings, or `name: connection string` lines")
    return content


def misread(dsn: object) -> str:
    """Why libpq would not read it as it is meant; empty if it would.

    Read wrongly, a part of the password becomes a host or a database, which messages show. libpq's own words quote it.
    """
    if not isinstance(dsn, str):
        return f"a connection string must be text, not a {type(dsn).__name__}"
    if dsn.startswith((*_URI, *REST)):
        if glued := re.search(r"([,;]?)(postgres(ql)?|https?)://", dsn[1:]):
            return (
                f"two connection strings with {f'`{glued[1]}`' if glued[1] else 'nothing'} between them; write a blank"
            )
        if dsn.startswith(REST):
            return ""
        # libpq takes for the login what stands before the first @, unless a / comes first.
        after_login = re.sub(r"^[^@/]*@", "", dsn.partition("://")[2])
        if re.search(r"^[^?]*@", after_login):
            return f"it has an @ that does not end the login; {_ENCODE}"
    try:
        keywords = conninfo_to_dict(dsn)
    except (psycopg.ProgrammingError, UnicodeError) as error:
        unknown = re.search(r'invalid (?:URI query parameter:|connection option) "(\w+)"$', str(error).strip())
        before, _, after = dsn.rpartition(f"{unknown[1]}=") if unknown else ("", "", "")
        if unknown and "password" not in before and "@" not in after:
            return f"libpq knows no keyword `{unknown[1]}`; leave it out"
        how = _ENCODE if dsn.startswith(_URI) else "after `password=` a text with blanks stands in single quotes"
        return f"not a connection string, such as postgresql://user@host:port/database; {how}"
    if any(re.search("://|password=", str(keywords.get(word))) for word in ("host", "dbname", "user")):
        return (
            "its host, database or user holds another connection string, or a keyword; a blank, `?` or `&` is missing"
        )
    return ""


def _of_place(dsn: str) -> str:
    keywords = conninfo_to_dict(dsn)
    if "," in str(keywords.get("host") or ""):
        return "names several hosts, and not as many ports"
    return "" if str(keywords.get("port") or "5432").isdecimal() else "its port is not a number"
