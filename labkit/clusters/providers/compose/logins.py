"""The logins, secrets and database names that a project's configuration mentions."""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from urllib.parse import unquote

from labkit._internal.secret_masking import SECRET_VARIABLE
from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.compose.servers import Server
from labkit.clusters.providers.docker.engine import Container

DEFAULT_USER = "postgres"
_LOGIN_VARIABLES = (
    ("POSTGRES_USER", "POSTGRES_PASSWORD"),
    ("PATRONI_SUPERUSER_USERNAME", "PATRONI_SUPERUSER_PASSWORD"),
    ("PGUSER_SUPERUSER", "PGPASSWORD_SUPERUSER"),  # Spilo
    ("", "POSTGRESQL_POSTGRES_PASSWORD POSTGRES_POSTGRES_PASSWORD"),  # Bitnami, whose first non-empty alias counts
    ("POSTGRESQL_USERNAME POSTGRES_USERNAME POSTGRES_USER POSTGRESQL_USER", "POSTGRESQL_PASSWORD POSTGRES_PASSWORD"),
    ("PGUSER", "PGPASSWORD"),
)
_URL_LOGIN = re.compile(r"postgres[\w+]*://([^:/@\s]+):([^@\s]+)@([\w.-]+)")
_DATABASE_IN_VALUE = re.compile(r"(?:postgres[\w+]*://[^/\s]*/|\b(?:dbname|database)=)([^\s?;&]+)", re.IGNORECASE)
_DATABASE_VARIABLE = re.compile(r"(DB|DATABASE)(_?NAME)?$", re.IGNORECASE)
_MIN_SECRET_LENGTH = 4


@dataclass(frozen=True)
class Login:
    user: str
    password: str = field(repr=False)


def read_variable(container: Container, name: str) -> str:
    """Return an environment variable, or the content of the file that NAME_FILE names; empty if neither is set."""
    environment = read_environment(container)
    if path := environment.get(f"{name}_FILE"):
        return servers.read_file(container, path).decode(errors="replace").rstrip("\n")
    return environment.get(name, "")


def _read_first_alias(container: Container, aliases: str) -> str:
    return next((value for name in aliases.split() if (value := read_variable(container, name))), "")


def list_server_logins(container: Container, server: Server) -> Iterator[Login]:
    """Yield the logins that a server's variables, secrets and Patroni configuration mention."""
    for user_aliases, password_aliases in _LOGIN_VARIABLES:
        user, password = _read_first_alias(container, user_aliases), _read_first_alias(container, password_aliases)
        if user or password:
            yield Login(user or DEFAULT_USER, password)
    if superuser := (server.patroni_settings.get("authentication") or {}).get("superuser"):
        yield Login(str(superuser.get("username", DEFAULT_USER)), str(superuser.get("password", "")))


def list_client_logins(container: Container, hosts: Collection[str]) -> Iterator[Login]:
    """Yield the logins of the URLs in a container's variables that point to one of `hosts`."""
    for user, password, host in _URL_LOGIN.findall(" ".join(read_environment(container).values())):
        if host.lower() in hosts:
            yield Login(unquote(user), unquote(password))


def list_mentioned_databases(container: Container) -> set[str]:
    """Return the database names in a container's variables, such as DB_NAME or DATABASE_URL."""
    environment = read_environment(container)
    names = {value for name, value in environment.items() if _DATABASE_VARIABLE.search(name)}
    return names | set(map(unquote, _DATABASE_IN_VALUE.findall(" ".join(environment.values()))))


def list_secrets(container: Container) -> list[str]:
    """Return the values of the container's variables whose names suggest a password or token."""
    names = [name.removesuffix("_FILE") for name in read_environment(container) if SECRET_VARIABLE.search(name)]
    return [read_variable(container, name) for name in names]


def select_distinctive_secrets(secrets: Iterable[str]) -> set[str]:
    """Omit very short secrets and the default user's name, which also occur as plain words in a log."""
    return {secret for secret in secrets if len(secret) >= _MIN_SECRET_LENGTH and secret != DEFAULT_USER}
