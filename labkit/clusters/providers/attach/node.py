"""A node for an attached server, which labkit queries over SQL but never controls or reconfigures."""

import os
import re
from collections.abc import Mapping
from typing import Any, NoReturn

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import KillScope, SignalTiming, StopMode
from labkit.clusters.node import Node, User
from labkit.clusters.settings.reconfiguration import SettingValue
from labkit.errors import ClusterError

_KEEPALIVES = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3}
"""TCP keepalives that detect an unreachable server within half a minute; the system default is two hours."""
_TLS_FAILURE = re.compile(r"does not support SSL|certificate |SSL error: .*alert")
"""libpq's messages for a server that responds, but fails the TLS negotiation. PQping reports these as no response."""


class AttachedNode(Node):
    """An attached server. It lacks labkit's database users, so all connections use the login in LABKIT_ATTACH."""

    is_isolation_lowered = False
    _honours_pgservice = True

    def __init__(self, name: str, dsn: str) -> None:
        keywords = conninfo_to_dict(dsn)
        self._dsn = make_conninfo(dsn, **{name: value for name, value in _KEEPALIVES.items() if name not in keywords})
        host, port = str(keywords.get("host") or "localhost"), int(keywords.get("port") or 5432)
        super().__init__(name, host, port, _AttachedControl(name, dsn), passwords={})

    def conninfo(self, user: User = "admin", **options: str | int) -> str:
        """Return the server's connection string, with `options` as extra libpq keywords.

        The login and the database always come from LABKIT_ATTACH, whatever `user` and the option `dbname` are.
        """
        keywords: dict[str, str | int] = {"connect_timeout": 5}
        if user == "app":  # for the other users, it would replace a subscription's or replica's name
            keywords["application_name"] = "labkit"
        keywords |= {name: value for name, value in options.items() if name != "dbname"}
        if "options" in keywords:
            # Disable target_session_attrs. `options` may make the session read-only, and libpq would then reject even a
            # primary if the connection string asks for a read-write session.
            keywords |= {"options": self._append_options(keywords["options"]), "target_session_attrs": "any"}
        return make_conninfo(self._dsn, **keywords)

    def lower_isolation_level(self, connection: sql.Connection) -> None:
        """Use repeatable read if this node is a replica whose default_transaction_isolation is serializable.

        A hot standby rejects every query at the serializable level. The change applies to `connection` and to all later
        connections to this node.
        """
        if connection.info.parameter_status("in_hot_standby") != "on":
            return
        if connection.execute("SHOW default_transaction_isolation").fetchone() == ("serializable",):
            connection.execute("SET default_transaction_isolation = 'repeatable read'")
            options = self._append_options(r"-c default_transaction_isolation=repeatable\ read")
            self._dsn, self.is_isolation_lowered = make_conninfo(self._dsn, options=options), True

    def _append_options(self, options: str | int) -> str:
        return f"{conninfo_to_dict(self._dsn).get('options') or os.environ.get('PGOPTIONS', '')} {options}".strip()

    def _own_conninfo(self, user: User = "admin", **options: str | int) -> str:
        """Return `conninfo` with labkit's application_name. It does not require SCRAM: the server's owner chooses."""
        return self.conninfo(user, **{"application_name": "labkit"} | options)

    def connect(self, user: User = "admin", **kwargs: Any) -> psycopg.Connection[Any]:
        """Open a connection in autocommit mode; `kwargs` are passed to psycopg.connect. Raises ClusterError."""
        try:
            return super().connect(user, **kwargs)
        except ClusterError as error:
            raise ClusterError(f"{self.host}:{self.port}: {error.__cause__}", node=self.name) from error.__cause__

    def refuses_login(self, error: ClusterError) -> bool:
        """Return whether `error`, raised by `connect`, comes from a running server that does not accept this login.

        Causes include a wrong password, an unknown role or database, pg_hba.conf, a connection limit and TLS. libpq
        gives no SQLSTATE for a failed connection, and the server may translate its message. So this uses PQping, which
        distinguishes these causes from a server that is down, starting or stopping.
        """
        if isinstance(error.__cause__, psycopg.errors.ConnectionTimeout):
            return False
        return bool(_TLS_FAILURE.search(str(error.__cause__))) or _ping(self._own_conninfo()) == psycopg.pq.Ping.OK

    def reload(self) -> None:
        """Raise ClusterError: labkit does not reload an attached server."""
        refuse_operation(self.name, "reloaded")

    def configure(self, settings: Mapping[str, SettingValue], *, restart: bool = False) -> None:  # noqa: ARG002
        """Raise ClusterError: labkit does not configure an attached server."""
        refuse_operation(self.name, f"configured ({', '.join(settings)})")

    def promote(self, deadline_s: float = 30.0) -> None:  # noqa: ARG002
        """Raise ClusterError: labkit does not promote an attached server."""
        refuse_operation(self.name, "promoted")

    def repoint(self, to: Node | str, deadline_s: float = 30.0) -> None:  # noqa: ARG002
        """Raise ClusterError: labkit does not repoint an attached server."""
        refuse_operation(self.name, f"repointed to {self._resolve_upstream(to).name}")


class _AttachedControl:
    """The NodeControl of an attached server. It can report whether the server is running, and refuses all else."""

    def __init__(self, name: str, dsn: str) -> None:
        self.name, self._dsn = name, dsn

    def start(self) -> None:
        if not self.running():
            refuse_operation(self.name, "started")

    def stop(self, mode: StopMode = "fast") -> None:
        refuse_operation(self.name, f"stopped ({mode})")

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        refuse_operation(self.name, f"killed ({scope})")

    def pause(self) -> SignalTiming:
        refuse_operation(self.name, "paused")

    def resume(self) -> None:
        refuse_operation(self.name, "resumed")

    def running(self) -> bool:
        # A server that rejects connections is still running.
        return _ping(self._dsn) in (psycopg.pq.Ping.OK, psycopg.pq.Ping.REJECT)

    def log_tail(self, lines: int = 20) -> str:  # noqa: ARG002
        return ""

    def describe_location(self) -> Mapping[str, str | int | None]:
        return {}


def _ping(dsn: str) -> int:
    return psycopg.pq.PGconn.ping(make_conninfo(dsn, connect_timeout=2).encode())


def refuse_operation(subject: str, verb: str) -> NoReturn:
    """Raise a ClusterError that refuses to change the attached `subject`. `verb` is the action, such as "stopped"."""
    reason = f"{subject} is attached, not owned by labkit: it cannot be {verb} from here"
    raise ClusterError(reason, remedy=make_text_remedy("ask its owner"))
