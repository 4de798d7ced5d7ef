"""A database's URL, in the forms that drivers and frameworks take."""

from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from labkit._internal.secret_masking import mask_connection_url


class Url(str):
    """A connection URL, `postgresql://user:password@host:port/database`, for psycopg, asyncpg, psql and pg_dump.

    Its repr masks the password; `print(url)` shows it.
    """

    __slots__ = ()

    @classmethod
    def from_libpq_keywords(cls, keywords: Mapping[str, object]) -> Url:
        """Build a URL from libpq keywords. Those without a fixed position in a URL become query parameters."""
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
        return repr(mask_connection_url(str(self)))

    def sqlalchemy(self, driver: str = "psycopg") -> Url:
        """Return the URL for SQLAlchemy's `create_engine`, with `driver` (psycopg, asyncpg, …) in its scheme."""
        return Url(f"postgresql+{driver}://{self.partition('://')[2]}")

    def django(self) -> dict[str, Any]:
        """Return the connection details as an entry for Django's DATABASES setting."""
        parts = urlsplit(self)
        return {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": unquote(parts.path.removeprefix("/")),
            "USER": unquote(parts.username or ""),
            "PASSWORD": _MaskedPassword(unquote(parts.password or "")),
            "HOST": unquote(parts.hostname or ""),
            "PORT": str(parts.port or ""),
            "OPTIONS": dict(parse_qsl(parts.query)),
        }


class _MaskedPassword(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "'***'"
