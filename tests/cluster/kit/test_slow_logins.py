"""Before a load, labkit waits for a server whose process is running, but not for a dead or frozen one."""

import pytest

import labkit
from labkit.clusters.node import Node
from labkit.clusters.queries import slow_logins
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput

pytestmark = pytest.mark.usefixtures("lab_data")


def set_login_delay(connection, seconds: int) -> None:
    connection.execute(f"ALTER SYSTEM SET pre_auth_delay = {seconds}")
    connection.execute("SELECT pg_reload_conf()")
    wait_until(
        lambda: connection.execute("SELECT current_setting('pre_auth_delay') <> '0'").fetchone() == (seconds > 0,),
        30,
        "the server to reload pre_auth_delay",
    )


def test_load_starts_despite_slow_logins_and_then_uses_the_short_timeout(make_cluster, monkeypatch):
    cluster = make_cluster(replicas=0)
    with cluster.primary().connect() as admin:
        connect = Node.connect

        # Delay only the first login, because each delay adds 3 s to this test.
        def connect_slowly_once(node, *arguments, **keywords):
            monkeypatch.setattr(Node, "connect", connect)
            set_login_delay(admin, 3)
            try:
                return connect(node, *arguments, **keywords)
            finally:
                set_login_delay(admin, 0)

        monkeypatch.setattr(Node, "connect", connect_slowly_once)
        with labkit.background_load(cluster, "insert", rate=20, connections=1) as writes:
            writes.wait_for_acknowledged(1)
            set_login_delay(admin, 3)
            assert cluster.roles() == {"pg1": None}, "a failover would not wait for this login"
            set_login_delay(admin, 0)
    assert writes.run.state == "complete"


def test_refusal_distinguishes_unresponsive_frozen_and_dead_servers(make_cluster, monkeypatch):
    cluster = make_cluster(replicas=0)
    node = cluster.primary()
    with node.connect() as admin:
        set_login_delay(admin, 60)
    monkeypatch.setattr(slow_logins, "LOGIN_DEADLINE_S", 2)
    with pytest.raises(BadInput, match="pg1 is running but does not respond"):
        labkit.load_test(cluster, "SELECT 1")

    monkeypatch.setattr(slow_logins, "LOGIN_DEADLINE_S", 3600)  # A wait would exceed the test's time limit.
    node.freeze()
    with pytest.raises(BadInput, match="pg1 is frozen"):
        labkit.load_test(cluster, "SELECT 1")
    node.kill()
    with pytest.raises(BadInput, match="pg1 is down"):
        labkit.background_load(cluster, "SELECT 1")
