"""A database's URL, in the forms that drivers and frameworks take."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

_PASSWORD = re.compile(r"(?<=://)([^:@/]*):[^@/]*@|(?<=password=)[^&]*")


class Url(str):
    """`postgresql://user:password@host:port/database`: text that psycopg, asyncpg, psql and pg_dump take as it is.

    Its repr leaves the password out; `print(url)` shows all of it.
    """

    __slots__ = ()

    @classmethod
    def of(cls, keywords: Mapping[str, object]) -> Url:
        """From libpq's keywords. Those that have no place of their own come after a `?`."""
        rest = {name: str(value) for name, value in keywords.items()}
        user, password, host, port, database = (
            quote(rest.pop(name, ""), safe="") for name in ("user", "password", "host", "port", "dbname")
        )
        if ":" in unquote(host):
            host = f"[{unquote(host)}]"
        login = f"{user}:{password}@" if password else f"{user}@" if user else ""
        query = f"?{urlencode(rest, quote_via=quote)}" if rest else ""
        return cls(f"postgresql://{login}{host}{':' if port else ''}{port}/{database}{query}")

    def __repr__(self) -> str:
        return repr(_PASSWORD.sub(lambda found: "***" if found[1] is None else f"{found[1]}:***@", self))

    def sqlalchemy(self, driver: str = "psycopg") -> Url:
        """The same for SQLAlchemy's `create_engine`, which reads the driver from the URL: psycopg, asyncpg, …"""
        return Url(f"postgresql+{driver}://{self.partition('://')[2]}")

    def django(self) -> dict[str, Any]:
        """The same as an entry of Django's setting DATABASES."""
        parts = urlsplit(self)
        return {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": unquote(parts.path.removeprefix("/")),
            "USER": unquote(parts.username or ""),
            "PASSWORD": _Password(unquote(parts.password or "")),
            "HOST": unquote(parts.hostname or ""),
            "PORT": str(parts.port or ""),
            "OPTIONS": dict(parse_qsl(parts.query)),
        }


class _Password(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "'***'"
