"""Servers for the attach provider, and their connection strings."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import psycopg
import pytest
from psycopg.sql import SQL, Literal

from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachProvider
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.errors import BadInput

CATCHUP_S = 30
PASSWORD = "p@ss/word: of a guest"
GUEST, DATABASE = "guest", "guests"


@pytest.fixture(scope="module")
def owned(lab_data: Path) -> Iterator[Cluster]:
    """Yield a primary and two replicas to attach to, with a database and a least-privilege user for labkit."""
    assert lab_data
    made = EmbeddedProvider().up(ClusterSpec(name="owned"))
    with made.primary().connect() as connection:
        connection.execute(SQL("CREATE ROLE guest LOGIN PASSWORD {}").format(Literal(PASSWORD)))
        connection.execute("GRANT pg_monitor, pg_checkpoint TO guest")
        connection.execute("CREATE DATABASE guests OWNER guest")
    for node in made.nodes:
        # Servers that labkit creates accept only labkit's own roles.
        with (made_folder(made, node.name) / "pg_hba.conf").open("a", encoding="utf-8") as file:
            file.write("host all all samehost scram-sha-256\n")
        node.reload()
    made.wait_for_catchup(CATCHUP_S)
    yield made
    EmbeddedProvider().down("owned", purge=True)


@pytest.fixture(scope="module")
def stranger(lab_data: Path) -> Iterator[Cluster]:
    """Yield an unrelated primary. Its custom setting forces a new initdb instead of a copy of the template."""
    assert lab_data
    yield EmbeddedProvider().up(ClusterSpec(name="stranger", replicas=0, settings={"work_mem": "5MB"}))
    EmbeddedProvider().down("stranger", purge=True)


def made_folder(cluster: Cluster, node: str) -> Path:
    return Path(str(cluster.node(node).control.describe_location()["log"])).parent


def uri(owned: Cluster, node: str, *, password: str = PASSWORD, database: str = DATABASE, user: str = GUEST) -> str:
    found = owned.node(node)
    return f"postgresql://{user}:{quote(password, safe='')}@{found.host}:{found.port}/{database}"


def own_uri(cluster: Cluster, node: str) -> str:
    """Return the URI that the owner of the servers connects with."""
    return uri(
        cluster,
        node,
        user="labkit_admin",
        password=psycopg.conninfo.conninfo_to_dict(cluster.node(node).conninfo())["password"],  # type: ignore[arg-type]
        database="labkit",
    )


@pytest.fixture
def attached(owned: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Attach to the three servers by their connection strings."""
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(uri(owned, node.name) for node in owned.nodes))
    return AttachProvider().up(ClusterSpec())


def refusal(monkeypatch: pytest.MonkeyPatch, *strings: str, **spec: object) -> BadInput:
    """Return the error that `up` raises for these connection strings."""
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(strings))
    asked = ClusterSpec(**({"replicas": len(strings) - 1} | spec))  # type: ignore[arg-type]
    with pytest.raises(BadInput) as refused:
        AttachProvider().up(asked)
    return refused.value
