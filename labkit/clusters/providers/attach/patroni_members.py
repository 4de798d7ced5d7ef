"""The servers of a cluster that Patroni runs, by its REST API."""

from __future__ import annotations

import http.client
import json
import sys
import urllib.request
from urllib.parse import unquote

from labkit._internal.remedies import advice
from labkit.errors import BadInput

REST = ("http://", "https://")
_PATIENCE_S = 5.0
_PORT = 5432
_RUNNING = ("running", "streaming", "in archive recovery")
"""States of members that answer; the others are on their way, or have stopped."""


def members(address: str) -> list[tuple[str, dict[str, str | int]]]:
    """Name of every member and how libpq reaches it, from the API of any of them, such as http://user@host:8008.

    Members that do not run are left out; standard error names them. What the address does not say of user and password,
    and the database, are libpq's own: PGUSER, PGDATABASE, PGPASSFILE. Raises BadInput.
    """
    scheme, _, rest = address.rstrip("/").partition("://")
    login, _, place = rest.rpartition("@")
    user, _, password = map(unquote, login.partition(":"))
    known = {keyword: value for keyword, value in (("user", user), ("password", password)) if value}
    asked = f"{scheme}://{place}/cluster"  # reading takes no password, and an error would show it
    try:
        with urllib.request.urlopen(asked, timeout=_PATIENCE_S) as answer:
            every = json.load(answer)["members"]
        found = [each for each in every if "host" in each and each.get("state") in _RUNNING]
        if not found:
            raise LookupError("no member runs")
        left_out = [f"{each['name']} ({each.get('state') or 'not started'})" for each in every if each not in found]
        if left_out:
            print(f"left out, as Patroni says that they do not run: {', '.join(left_out)}", file=sys.stderr)
        return [
            (str(each["name"]), {**known, "host": str(each["host"]), "port": int(each.get("port", _PORT))})
            for each in found
        ]
    except (OSError, ValueError, LookupError, TypeError, http.client.HTTPException) as error:
        helps = advice("name the servers themselves, or the REST API of a Patroni that answers, http://host:8008")
        raise BadInput(f"{asked} does not list the members of a cluster: {error!r}", remedy=helps) from error
