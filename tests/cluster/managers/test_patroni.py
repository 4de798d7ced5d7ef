"""Patroni on a labkit cluster: takeover, failover, status and configuration. The tests share one cluster."""

import base64
import contextlib
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil
import pytest
from fixtures.balancer_backends import list_active_backends
from fixtures.clusters import taken_port, write_wal
from fixtures.command_line import LABKIT
from fixtures.manager_contract import (
    ROWS,
    ManagedContract,
    ManagedRecoveryContract,
    asking_for_passwords,
    folder_of,
    left_of,
    new_primary,
    rows,
    to_take_over,
    working_in,
    write,
)
from fixtures.optional_programs import needs
from fixtures.process_state import filter_by_command
from psycopg.conninfo import conninfo_to_dict

from labkit._internal import paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.connection_strings import read_connection_strings
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.replication import sync_replication
from labkit.clusters.system import background_agents, processes
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.failover.candidates import SurveyedReplica, choose_candidate
from labkit.kit import up_down
from labkit.loadgen.routing.balancers import balancer
from labkit.managers import adoption_rollback, manager_record
from labkit.managers.fault_types import ManagedFault
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.patroni import deployment, http
from labkit.managers.patroni.cluster import PatroniCluster
from labkit.managers.patroni.manager import PatroniManager

pytestmark = needs("patroni")
SPEC = ManagedClusterSpec("patroni", preset="fastest")


@pytest.fixture(scope="module")
def plain(lab_data: Path) -> Iterator[Cluster]:
    """A primary and two replicas with rows, and with commits that wait for one of two."""
    assert lab_data.exists()
    with to_take_over(SPEC.name) as made:
        made.synchronous("ANY", 1, "on")
        yield made


@pytest.fixture(scope="module")
def managed(plain: Cluster) -> PatroniCluster:
    """The same cluster after Patroni's takeover. Each test leaves all nodes running."""
    found = up_down.up(plain.name, manager="patroni", preset=SPEC.preset)
    assert isinstance(found, PatroniCluster)
    return found


@pytest.fixture
def cluster(managed: PatroniCluster) -> PatroniCluster:
    managed.wait_healthy()
    return managed


KILLED_UP = """
import os, signal, sys
from labkit.managers.patroni import deployment, etcd
from labkit.managers.patroni.manager import PatroniManager
from labkit.managers.managed_cluster import ManagedClusterSpec
(name,) = sys.argv[1:]
for owner, step in (etcd.Etcd, "put"), (deployment.PatroniDeployment, "start"):
    if not (child := os.fork()):
        setattr(owner, step, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
        PatroniManager().up(ManagedClusterSpec(name, preset="fastest"))
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.before_release
def test_killed_adoption_by_patroni_is_recorded_as_unfinished_and_can_be_retried(plain: Cluster) -> None:
    """Kill `up` just before it writes to etcd, then before Patroni starts. The `managed` fixture finishes the job."""
    words = [sys.executable, "-c", KILLED_UP, plain.name]
    ended = subprocess.run(words, stdout=subprocess.PIPE, text=True, timeout=240, check=True).stdout.split()
    assert ended == [str(-signal.SIGKILL)] * 2
    known = manager_record.read(plain.name)
    assert known is not None
    assert not known.ready


def test_adoption_by_patroni_keeps_rows_roles_and_settings(managed: PatroniCluster) -> None:
    assert rows(managed) == ROWS
    assert managed.leader() == managed.primary().name == "pg1"
    assert [member.state for member in managed.members()] == ["running", "streaming", "streaming"]
    shown = managed.primary().settings(["synchronous_standby_names", "synchronous_commit", "max_connections"])
    assert shown == {
        "synchronous_standby_names": "ANY 1 (pg2,pg3)",
        "synchronous_commit": "on",
        "max_connections": "300",
    }
    assert "ready to accept connections" in get_embedded_server(managed.nodes[0]).log_tail(200)


ALARM = """
import ssl, sys, urllib.request
for scheme in ("http", "https"):
    try:
        url = f"{scheme}://127.0.0.1:{sys.argv[1]}/v3/maintenance/alarm"
        body = b'{"action": "ACTIVATE", "alarm": "NOSPACE"}'
        print(urllib.request.urlopen(url, body, 10, context=ssl._create_unverified_context()).status)
    except OSError:
        print("refused")
"""


@pytest.mark.before_release
def test_another_os_user_cannot_raise_an_etcd_alarm(managed: PatroniCluster, neighbour) -> None:
    port = manager_record.read(managed.name).ports["etcd1.client"]
    assert neighbour.python(ALARM, str(port)).stdout.split() == ["refused", "refused"]


def test_etcd_and_the_rest_api_reject_unauthenticated_changes(managed: PatroniCluster) -> None:
    known = manager_record.read(SPEC.name)
    assert known is not None
    for scheme in ("http", "https"):
        with httpx.Client(verify=False, trust_env=False) as anybody:
            with pytest.raises(httpx.TransportError):
                anybody.post(
                    f"{scheme}://127.0.0.1:{known.ports['etcd1.client']}/v3/maintenance/alarm", json={"action": "GET"}
                )
            with pytest.raises(httpx.TransportError):
                anybody.get(f"{scheme}://127.0.0.1:{known.ports['etcd1.peer']}/members")
    with pytest.raises(http.HttpStatusError, match="401"):
        http.request_json(known.ports["pg1.rest"], "/config", {"ttl": 60}, method="PATCH")
    assert get_embedded_server(managed.nodes[0]).state.folder.stat().st_mode & 0o077 == 0


@pytest.mark.before_release
def test_idle_connections_do_not_block_the_rest_api(cluster: PatroniCluster) -> None:
    port = cluster.rest[cluster.primary().name]
    with contextlib.ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 30)) for _ in range(100)]
        for path in ("/primary", "/patroni"):
            assert http.request_json(port, path, timeout_s=20)["role"] == "primary"
        silent[-1].sendall(b"GET /primary HTTP/1.0\r\n\r\n")
        assert silent[-1].recv(100).startswith(b"HTTP/1.0 200"), "the responses came before these were dropped"


@pytest.mark.before_release
def test_servers_can_be_attached_by_one_rest_api_url(cluster: PatroniCluster) -> None:
    (first, *_) = cluster.rest.values()
    found = read_connection_strings({"LABKIT_ATTACH": f"http://reader@127.0.0.1:{first}"})
    assert {name: int(conninfo_to_dict(dsn)["port"]) for name, dsn in found.items()} == {
        node.name: node.port for node in cluster.nodes
    }


@pytest.mark.before_release
def test_up_reuses_running_agents_and_rejects_a_different_topology(managed: PatroniCluster) -> None:
    before = {name: agent.process() for name, agent in managed.agents.items()}
    again = PatroniManager().up(SPEC)
    assert {name: agent.process() for name, agent in again.agents.items()} == before
    with pytest.raises(
        ClusterError,
        match=r"2 replicas.* 1;.*1 member.* 3",
    ):
        PatroniManager().up(ManagedClusterSpec(SPEC.name, 1, stores=3))
    with pytest.raises(BadInput, match="etcd has 1 member or 3, not 2"):
        PatroniManager().up(ManagedClusterSpec(SPEC.name, stores=2))


@pytest.mark.before_release
@needs("haproxy")
def test_switchover_promotes_the_requested_node_and_haproxy_follows(managed: PatroniCluster, tmp_path: Path) -> None:
    """HAProxy polls Patroni for the primary, and routes writes there."""
    with pytest.raises(ClusterError, match="no node pg9"):
        managed.switchover("pg9")
    with pytest.raises(ClusterError, match=r"Patroni refuses.*the same"):
        managed.switchover("pg1")
    with balancer("haproxy").start(managed, tmp_path, max_lag_bytes=1_000_000) as front:
        wait_until(
            lambda: list_active_backends(front) == {"read": ["pg2", "pg3"], "write": ["pg1"]},
            20,
            "HAProxy to know roles",
        )
        new = managed.switchover("pg3")
        assert new.name == managed.leader() == managed.primary().name == "pg3"
        assert new.role() == "primary"
        managed.wait_healthy()
        wait_until(
            lambda: list_active_backends(front) == {"read": ["pg1", "pg2"], "write": ["pg3"]}, 20, "HAProxy to follow"
        )


@pytest.mark.before_release
def test_synchronous_method_sets_the_patroni_mode_and_rejects_an_impossible_quorum(managed: PatroniCluster) -> None:
    replicas = [node.name for node in managed.replicas()]
    assert managed.synchronous("FIRST", 1, "remote_apply") in (
        dict(zip(replicas, states, strict=True)) for states in (("sync", "async"), ("async", "sync"))
    )
    with pytest.raises(BadInput, match=r"ANY 3 .*2 replicas"):
        managed.synchronous("ANY", 3)
    assert managed.synchronous("off") == dict.fromkeys(replicas, "async")


def test_after_a_killed_postgres_the_replica_with_the_most_wal_is_promoted(managed: PatroniCluster) -> None:
    """Check the rule in candidates.py where it matters: the lagging replica sorts first by name."""
    managed.synchronous("off")
    old, (behind, ahead) = managed.primary(), managed.replicas()
    (receiver,) = filter_by_command(psutil.Process(get_embedded_server(behind).pid()).children(), "walreceiver")
    receiver.send_signal(signal.SIGSTOP)
    try:
        write_wal(old, 20)
        sent = old.lsn().flushed or 0
        wait_until(lambda: (ahead.lsn().received or 0) >= sent, 10, "the WAL", ahead)
        survivors = [SurveyedReplica(node.name, received=node.lsn().received) for node in (behind, ahead)]
        assert survivors[0].highest_lsn < survivors[1].highest_lsn
        since_s = time.time()
        managed.inject_fault(ManagedFault.parse("postgres-killed"), old)
        assert (
            new_primary(managed, old.name, 20)
            == choose_candidate(survivors, SyncReplicationSetting("off")).choices["Patroni"]
        )
    finally:
        receiver.send_signal(signal.SIGCONT)
    managed.wait_healthy()  # the old one came back by itself
    entries = managed.read_failover_log(since_s)
    first = {
        phase: next(each for each in entries if each.phase == phase) for phase in ("detected", "elected", "promoted")
    }
    assert since_s < first["detected"].at_s < first["elected"].at_s < first["promoted"].at_s
    assert (first["detected"].node, first["promoted"].node) == (old.name, ahead.name)


@pytest.mark.before_release
def test_no_replica_is_promoted_while_a_quorum_member_is_down(managed: PatroniCluster) -> None:
    managed.synchronous("ANY", 1, "on")
    old, (left, gone) = managed.primary(), managed.replicas()
    survivors = [SurveyedReplica(left.name, received=1), SurveyedReplica(gone.name, answers=False)]
    assert choose_candidate(survivors, SyncReplicationSetting("ANY", 1, "on")).choices["Patroni"] is None
    since_s = time.time()
    # Kill both at once: a primary that notices the replica's death would rely on the other replica alone.
    with ThreadPoolExecutor(2) as both:
        killed = [
            both.submit(managed.inject_fault, ManagedFault.parse(fault), node)
            for fault, node in (("node-killed", gone), ("postgres-killed", old))
        ]
        for each in killed:
            each.result()

    def back() -> bool:
        return [entry.node for entry in managed.read_failover_log(since_s) if entry.phase == "promoted"] != []

    with asking_for_passwords(managed.rest[gone.name]) as heard:
        wait_until(back, 40, "Patroni to start the old primary again", old, interval_s=0.1)
    logins = {base64.b64decode(word) for word in re.findall(rb"Basic (\S+)", b" ".join(heard))}
    assert logins == {b"anonymous:none"}, "a listener on a dead Patroni's port gets no password"
    assert {entry.node for entry in managed.read_failover_log(since_s) if entry.phase != "detected"} == {old.name}
    managed.heal(ManagedFault.parse("node-killed"), gone)
    managed.wait_healthy()


@pytest.mark.before_release
def test_acknowledged_rows_survive_a_killed_node(managed: PatroniCluster) -> None:
    """The leader lease must expire first, which takes 19 to 20 seconds."""
    managed.synchronous("ANY", 1, "on")
    before, old, fault = rows(managed), managed.primary(), ManagedFault.parse("node-killed")
    write(managed)
    began = time.monotonic()
    managed.inject_fault(fault, old)
    new = new_primary(managed, old.name, 45)
    assert time.monotonic() - began > 10, "the lease was renewed a few seconds before the kill at the earliest"
    assert managed.leader() == new
    assert rows(managed) == before + 1
    with pytest.raises(WaitTimeout, match=f"cluster patroni.*{old.name}"):
        managed.wait_healthy(0.5)
    managed.heal(fault, old)
    managed.wait_healthy()


@pytest.mark.before_release
def test_up_recovers_after_all_processes_are_killed(managed: PatroniCluster) -> None:
    """Imitate a power loss that also kills labkit. Another cluster of the same name in etcd is refused."""
    before, leader = rows(managed), managed.leader()
    servers = get_embedded_server(managed.nodes[0]).state.folder.parent
    background_agents.kill_all_agents(servers)
    processes.kill_processes_in_folder(servers)
    with pytest.raises(ClusterError, match=r"Patroni.*labkit\.up"):
        managed.members()
    with taken_port(managed.rest["pg2"]) as port, pytest.raises(ClusterError, match=f"port {port} is taken"):
        PatroniManager().up(SPEC)
    assert not [agent for agent in background_agents.find_agents(servers) if agent.running()]
    # Do this while no Patroni runs: one that sees another system identifier exits some time later.
    known, found = manager_record.read(SPEC.name), EmbeddedProvider().find(SPEC.name)
    assert known is not None
    assert found is not None
    store, key = deployment.start_etcd_and_relays(found, known).etcd, "/service/patroni/initialize"
    identifier = store.get(key)
    assert identifier is not None
    store.put(key, "1234567890123")
    with pytest.raises(ClusterError, match=r"etcd.*another cluster"):
        PatroniManager().up(SPEC)
    store.put(key, identifier)
    again = PatroniManager().up(SPEC)
    assert (again.leader(), rows(again)) == (leader, before)


class TestContract(ManagedContract):
    """What every manager guarantees."""


@pytest.mark.before_release
class TestRecoveryContract(ManagedRecoveryContract):
    """Switchover, recovery and restart, which every manager supports."""


@pytest.mark.before_release
def test_purge_after_a_killed_up_leaves_nothing(prepared: ClusterTemplate) -> None:
    """`labkit up` is killed as soon as the first program beside the servers runs."""
    name = "patroni-killed"
    prepared.create_clone(paths.clusters_folder(), name, replicas=1)
    servers, log = folder_of(name), subprocess.DEVNULL
    words = [LABKIT, "up", "--manager", "patroni", "--name", name, "--replicas", "1"]
    lab = subprocess.Popen(words, stdin=log, stdout=log, stderr=log)
    try:
        wait_until(
            lambda: any(agent.running() for agent in background_agents.find_agents(servers)), 90, "the first agent"
        )
    finally:
        lab.send_signal(signal.SIGKILL)
        lab.wait()
    assert working_in(servers) != []
    up_down.down(name, purge=True)
    assert left_of(servers) == []


@pytest.mark.before_release
def test_failed_adoption_by_patroni_restores_the_unmanaged_cluster(
    prepared: ClusterTemplate, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, embedded = "patroni-not", EmbeddedProvider()
    prepared.create_clone(paths.clusters_folder(), name, replicas=1)

    def never(_managed: PatroniCluster, _deadline_s: float) -> None:
        raise WaitTimeout("not healthy")

    monkeypatch.setattr(PatroniCluster, "wait_healthy", never)
    try:
        embedded.up(ClusterSpec(name, 1)).synchronous("ANY", 1, "remote_apply")
        with pytest.raises(WaitTimeout, match="not healthy"):
            PatroniManager().up(ManagedClusterSpec(name, 1))
        assert PatroniManager().find(name) is None
        again = embedded.up(ClusterSpec(name, 1))
        assert again.primary().name == "pg1"
        assert [lag.state for lag in again.lag()] == ["streaming"]
        with again.primary().session() as connection:
            assert sync_replication.read_sync_setting(connection) == SyncReplicationSetting("ANY", 1, "remote_apply")
    finally:
        embedded.down(name, purge=True)


@pytest.mark.before_release
@pytest.mark.parametrize("last", ["pg1", "pg2"])
def test_interrupted_adoption_by_patroni_restores_the_last_writable_server_as_primary(
    prepared: ClusterTemplate, monkeypatch: pytest.MonkeyPatch, last: str
) -> None:
    """Interrupt while all nodes are standbys, as Patroni starts them: initially, or after a promotion."""
    name, embedded = f"patroni-{last}", EmbeddedProvider()
    prepared.create_clone(paths.clusters_folder(), name, replicas=1)

    def interrupted(_manager: PatroniManager, made: Cluster, _known: manager_record.ManagerRecord) -> None:
        for node in made.nodes:
            adoption_rollback.save_node_state(node, "patroni")
            node.configure({"synchronous_standby_names": None, "synchronous_commit": None})
        with made.node("pg2").session() as connection:
            sql.create_slot(connection, "pg1")
            if last == "pg2":
                made.node("pg1").control.stop()
                connection.execute("SELECT pg_promote()")
        with made.node(last).session() as connection:
            connection.execute("CREATE TABLE latest AS SELECT 1")
        for node in made.nodes:
            node.control.stop()
            get_embedded_server(node).write_file("standby.signal", "")
        raise KeyboardInterrupt

    monkeypatch.setattr(PatroniManager, "adopt", interrupted)
    try:
        embedded.up(ClusterSpec(name, 1)).synchronous("ANY", 1, "remote_apply")
        with pytest.raises(KeyboardInterrupt):
            PatroniManager().up(ManagedClusterSpec(name, 1))
        again = up_down.up(name, 1)
        assert (manager_record.read(name), again.primary().name) == (None, last)
        with again.primary().session() as connection:
            assert sync_replication.read_sync_setting(connection) == SyncReplicationSetting("ANY", 1, "remote_apply")
            connection.execute("INSERT INTO latest VALUES (2)")
        with again.replicas()[0].session() as connection:
            assert connection.execute("SELECT count(*) FROM latest").fetchone() == (2,)
            assert sql.list_physical_slots(connection) == []
    finally:
        embedded.down(name, purge=True)
