"""A temporary cluster's isolation from libpq environment variables and from programs that want its ports."""

import socket

import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory

import labkit

VARIABLES = {
    "PGTARGETSESSIONATTRS": "read-write",
    "PGOPTIONS": "-c default_transaction_read_only=on",
    "PGSSLMODE": "require",
    "PGHOSTADDR": "no address",
}


def test_dead_node_keeps_its_ports_and_failover_ignores_libpq_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster(replicas=1) as cluster:
        (old := cluster.primary()).kill()
        for url in (old.url.django(), old.url_for("admin").django()):
            with pytest.raises(OSError, match="in use"):
                socket.create_server((url["HOST"], int(url["PORT"]))).close()
        monkeypatch.setenv("PGSERVICE", "undefined")
        assert cluster.failover().settings(["transaction_read_only"]) == {"transaction_read_only": "off"}


def test_pgoptions_applies_to_app_connections_but_not_admin_connections(
    cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGOPTIONS", "-c work_mem=77MB")
    for user in ("app", "admin"):
        with cluster.primary().connect(user) as connection:
            assert (connection.execute("SHOW work_mem").fetchone() == ("77MB",)) == (user == "app")
