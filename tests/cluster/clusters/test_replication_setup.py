"""`Cluster.replication_setup`."""

from pathlib import Path

import pytest

from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.clusters.replication import disconnection

pytestmark = pytest.mark.usefixtures("small_clusters")


def test_setup_is_shown_in_full_without_secrets_for_any_login(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    with Path(pg1.settings(["hba_file"])["hba_file"]).open("a", encoding="utf-8") as file:
        file.write("host replication x 127.0.0.0/8 radius radiusservers=127.0.0.1 radiussecrets=hunter2\n")
    pg2.disconnect()
    pg2.configure({"primary_conninfo": f"{pg2.source(pg1)} password='a hunter2' sslpassword=hunter2"})
    pg3.kill()

    setup = own_cluster.replication_setup()
    assert setup.loc["role"].tolist() == ["primary", "replica", "does not respond"]
    assert setup.loc["upstream"].tolist() == ["", "pg1 (disconnected)", ""]
    assert setup.pg1.iloc[-1].startswith("host replication x 127.0.0.0/8 radius ")
    for shown in (repr(setup), setup._repr_html_()):
        assert "hunter2" not in shown
        assert setup.pg2["primary_conninfo"] in shown

    guests = [AttachedNode(node.name, node.conninfo("app")) for node in own_cluster.nodes]
    limited = Cluster("guests", "attach", guests, binaries="", version="").replication_setup()
    assert limited.loc[["role", "wal_level"]].equals(setup.loc[["role", "wal_level"]])
    assert limited.pg2["primary_conninfo"] == limited.pg1["pg_hba.conf (1)"] == "(permission denied)"
    assert len(disconnection.describe_leftovers(guests)) == 1
