"""Parsing of $LABKIT_ATTACH: URIs, YAML files, libpq services and Patroni's REST API."""

import json
import random
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from labkit import ReadScaling
from labkit.clusters.providers.attach.connection_strings import read_connection_strings
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.errors import BadInput


def test_attached_servers_are_named_in_order_or_by_a_file(tmp_path: Path) -> None:
    two = read_connection_strings({"LABKIT_ATTACH": "postgresql://a@h1/db postgresql://a@h2:5433/db"})
    assert two == {"pg1": "postgresql://a@h1/db", "pg2": "postgresql://a@h2:5433/db"}
    file = tmp_path / "servers.yaml"
    file.write_text("lead: postgresql://a@h1/db\ncopy: host=h2 user=a\n")
    assert read_connection_strings({"LABKIT_ATTACH": str(file)}) == {
        "lead": "postgresql://a@h1/db",
        "copy": "host=h2 user=a",
    }


def test_multi_host_string_expands_to_one_server_per_host(tmp_path: Path) -> None:
    every = read_connection_strings({"LABKIT_ATTACH": "postgresql://a:b@h1:1,h2:2/db?target_session_attrs=read-write"})
    assert {name: conninfo_to_dict(dsn) for name, dsn in every.items()} == {
        name: {"user": "a", "password": "b", "dbname": "db", "host": host, "port": port}
        for name, host, port in (("pg1", "h1", "1"), ("pg2", "h2", "2"))
    }
    file = tmp_path / "servers.yaml"
    file.write_text("east: host=h1,h2 port=7 user=a\nwest: host=h3 user=a\n")
    named = read_connection_strings({"LABKIT_ATTACH": str(file)})
    assert list(named) == ["east-1", "east-2", "west"]
    assert conninfo_to_dict(named["east-2"]) == {"user": "a", "host": "h2", "port": "7"}


def test_libpq_service_expands_to_its_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "pg_service.conf").write_text("[prod]\nhost=127.0.0.1,127.0.0.2\nport=1,2\nuser=a\ndbname=db\n")
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    found = [
        conninfo_to_dict(dsn)
        for dsn in read_connection_strings({"LABKIT_ATTACH": "postgresql://?service=prod"}).values()
    ]
    assert [(each["host"], each["port"], each["user"]) for each in found] == [
        ("127.0.0.1", "1", "a"),
        ("127.0.0.2", "2", "a"),
    ]
    with pytest.raises(BadInput, match='"test" not found'):
        read_connection_strings({"LABKIT_ATTACH": "postgresql://?service=test"})


@pytest.fixture
def patroni() -> Iterator[str]:
    """Yield the URL of a mock Patroni 4 REST API with four members, of which the last two are not running."""
    states = {"db1": "running", "db2": "streaming", "db3": "stopped"}
    members = [
        {"name": name, "role": "replica", "state": state, "host": "10.0.0.7", "port": 5430 + i}
        for i, (name, state) in enumerate(states.items(), 1)
    ]
    members.append({"name": "db4", "role": "replica", "state": ""})

    class Api(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.dumps({"members": members, "scope": "main"}).encode()
            self.send_response(200 if self.path == "/cluster" else 404)
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Api) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_running_servers_are_discovered_through_the_patroni_api(
    patroni: str, capsys: pytest.CaptureFixture[str]
) -> None:
    found = read_connection_strings({"LABKIT_ATTACH": patroni})
    assert "db3 (stopped), db4 (not started)" in capsys.readouterr().err
    assert {name: conninfo_to_dict(dsn)["port"] for name, dsn in found.items()} == {"db1": "5431", "db2": "5432"}
    as_reader = read_connection_strings({"LABKIT_ATTACH": patroni.replace("//", "//reader:p%40ss@")})
    assert {conninfo_to_dict(dsn)["user"] for dsn in as_reader.values()} == {"reader"}
    assert conninfo_to_dict(as_reader["db1"])["password"] == "p@ss"
    with pytest.raises(BadInput, match="members"):
        read_connection_strings({"LABKIT_ATTACH": f"{patroni}/elsewhere"})


def test_invalid_connection_string_is_refused_without_leaking_the_password() -> None:
    with pytest.raises(BadInput) as refused:
        read_connection_strings(
            {
                "LABKIT_ATTACH": "postgresql://a:secret@h1:port:x/db postgresql://[h1/db postgresql://h1,h2,h3/db?port=1,2"
            }
        )
    assert len(refused.value.problems) == 3
    assert "secret" not in str(refused.value)
    with pytest.raises(BadInput, match="no servers"):
        read_connection_strings({})
    # Split at its spaces, each part of it would be a connection string of its own.
    with pytest.raises(BadInput, match="URIs") as refused:
        read_connection_strings({"LABKIT_ATTACH": "host=h1 port=5432 password=secret"})
    assert "secret" not in str(refused.value)
    with pytest.raises(BadInput, match=r"pg1 and pg3.*h1:5432"):
        read_connection_strings(
            {"LABKIT_ATTACH": "postgresql://a@h1/db postgresql://a@h2/db postgresql://b@h1:5432/other"}
        )


def test_attached_servers_get_tcp_keepalives_unless_overridden() -> None:
    """With the default keepalives, reading rows back from a disconnected server would hang for two hours."""
    node = AttachedNode("pg1", "postgresql://labkit@host1/db?keepalives_idle=60")
    told = conninfo_to_dict(node.conninfo())
    assert (told["keepalives_idle"], told["keepalives_interval"], told["keepalives_count"]) == ("60", "5", "3")


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("postgresql://reader:p@ss:w/rd%?#&@h1/db", "percent-encoded .* PGPASSFILE"),
        ("postgresql://reader:100%@h1/db", "percent-encoded"),
        ("postgresql://a:b@h1/db,postgresql://a:b@h2/db", "with `,` between them"),
        ("postgresql://a:b@h1/db?schema=public", "no keyword `schema`"),
    ],
)
def test_a_string_that_libpq_would_misread_is_refused_with_the_cause(given: str, said: str) -> None:
    with pytest.raises(BadInput, match=said):
        read_connection_strings({"LABKIT_ATTACH": given})


def test_password_fragments_never_leak_into_errors_or_other_fields(tmp_path: Path) -> None:
    choose, file = random.Random(1), tmp_path / "servers.yaml"
    forms = [
        "postgresql://u:{0}@h1/db",
        "postgresql://u:{0}@h1:5432,h2:5432/db?sslmode=disable",
        "postgresql://u:{0}@h1/db,postgresql://u:{0}@h2/db",
        "postgresql://u:{0}@h1/db other.yaml",
        "postgresql://h1/db?password={0}",
        "postgresql://h1/db&password={0}",
        "host=h1 password={0} user=u",
    ]
    for _ in range(1000):
        parts = [choose.choice(["Zq", "Zq7", "77", ""]) + choose.choice("@:/?#&%,;= '\"[*") for _ in range(3)]
        given = choose.choice(forms).format("".join(parts[: choose.randint(1, 3)]) + "Zq")
        if choose.random() < 0.2:
            file.write_text(choose.choice(["- ", "pg1: ", ""]) + given)
            given = str(file)
        try:
            found = read_connection_strings({"LABKIT_ATTACH": given})
            shown = str([(name, conninfo_to_dict(dsn) | {"password": ""}) for name, dsn in found.items()])
        except BadInput as error:
            shown = str(error)
        assert not re.search("Zq|77", shown.replace(str(file), "")), file.read_text() if given == str(file) else given


def test_replica_count_defaults_to_the_number_of_attached_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", "postgresql://a@h1/db postgresql://a@h2/db")
    assert ReadScaling.build({"provider": "attach"}).replicas == 1
    assert ReadScaling.build({"provider": "attach", "replicas": 2}).replicas == 2
