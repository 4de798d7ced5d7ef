"""One server that is not labkit's: it is asked over SQL, and nothing of it is changed."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NoReturn

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.remedies import advice
from labkit.clusters import sql
from labkit.clusters.node import Node, User
from labkit.clusters.powers import KillScope, Signalled, StopMode
from labkit.errors import ClusterError

_KEEPALIVES = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3}
"""In seconds: a server whose cable is pulled is given up within half a minute. Systems wait for two hours."""


class AttachedNode(Node):
    """A server known by its connection string, used by every role that labkit would otherwise have."""

    is_lowered = False
    _heeds_service = True

    def __init__(self, name: str, dsn: str) -> None:
        keywords = conninfo_to_dict(dsn)
        self._dsn = make_conninfo(dsn, **{name: value for name, value in _KEEPALIVES.items() if name not in keywords})
        super().__init__(
            name, str(keywords.get("host") or "localhost"), int(keywords.get("port") or 5432), _Foreign(name, dsn), {}
        )

    def conninfo(self, user: User = "admin", **options: str | int) -> str:  # noqa: ARG002
        """The connection string; `options` are more libpq keywords. Neither `user` nor a dbname makes a difference."""
        given: dict[str, str | int] = {"application_name": "labkit", "connect_timeout": 5}
        given |= {name: value for name, value in options.items() if name != "dbname"}
        if "options" in given:
            # libpq takes a session that only reads for one of a replica.
            given |= {"options": self._with(given["options"]), "target_session_attrs": "any"}
        return make_conninfo(self._dsn, **given)

    def lower_isolation(self, connection: sql.Connection) -> None:
        """A replica whose default is serializable refuses every query: this and later connections get the next best."""
        if connection.info.parameter_status("in_hot_standby") != "on":
            return
        if connection.execute("SHOW default_transaction_isolation").fetchone() == ("serializable",):
            connection.execute("SET default_transaction_isolation = 'repeatable read'")
            options = self._with(r"-c default_transaction_isolation=repeatable\ read")
            self._dsn, self.is_lowered = make_conninfo(self._dsn, options=options), True

    def _with(self, options: str | int) -> str:
        return f"{conninfo_to_dict(self._dsn).get('options') or os.environ.get('PGOPTIONS', '')} {options}".strip()

    def own_conninfo(self, user: User = "admin", **options: str | int) -> str:
        """The same as `conninfo`: the owner of the server says how one logs in."""
        return self.conninfo(user, **options)

    def connect(self, user: User = "admin", **kwargs: Any) -> psycopg.Connection[Any]:
        """An open connection in autocommit mode; `kwargs` go to psycopg.connect. Raises ClusterError."""
        try:
            return super().connect(user, **kwargs)
        except ClusterError as error:
            raise ClusterError(f"{self.host}:{self.port}: {error.__cause__}", node=self.name) from error.__cause__

    def reload(self) -> None:
        """Always refused: raises ClusterError."""
        refuse(self.name, "told to read its configuration again")

    def configure(self, settings: Mapping[str, str | float | None], *, restart: bool = False) -> None:  # noqa: ARG002
        """Always refused: raises ClusterError."""
        refuse(self.name, f"configured ({', '.join(settings)})")

    def promote(self, deadline_s: float = 30.0) -> None:  # noqa: ARG002
        """Always refused: raises ClusterError."""
        refuse(self.name, "promoted")

    def repoint(self, to: Node, deadline_s: float = 30.0) -> None:  # noqa: ARG002
        """Always refused: raises ClusterError."""
        refuse(self.name, f"repointed to {to.name}")


class _Foreign:
    """NodeControl of a server that labkit does not own: it can only be asked whether it is there."""

    def __init__(self, name: str, dsn: str) -> None:
        self.name, self._dsn = name, dsn

    def start(self) -> None:
        if not self.running():
            refuse(self.name, "started")

    def stop(self, mode: StopMode = "fast") -> None:
        refuse(self.name, f"stopped ({mode})")

    def kill(self, scope: KillScope = "tree") -> Signalled:
        refuse(self.name, f"killed ({scope})")

    def pause(self) -> Signalled:
        refuse(self.name, "paused")

    def resume(self) -> None:
        refuse(self.name, "resumed")

    def running(self) -> bool:
        # Also a server that refuses connections is running.
        answer = psycopg.pq.PGconn.ping(make_conninfo(self._dsn, connect_timeout=2).encode())
        return answer in (psycopg.pq.Ping.OK, psycopg.pq.Ping.REJECT)

    def log_tail(self, lines: int = 20) -> str:  # noqa: ARG002
        return ""

    def describe(self) -> Mapping[str, str | int | None]:
        return {}


def refuse(what: str, verb: str) -> NoReturn:
    reason = f"{what} is attached, not owned by labkit: it cannot be {verb} from here"
    raise ClusterError(reason, remedy=advice("ask its owner"))
