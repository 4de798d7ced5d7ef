"""A replica whose replication password is missing or wrong: the error names the password, and its remedy works."""

import contextlib
import re

import pytest
from fixtures.compose_stacks import UNPUBLISHED, running
from fixtures.optional_programs import needs
from psycopg.conninfo import conninfo_to_dict

import labkit
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout


def follow_repoint_advice(cluster, error):
    call = re.search(r"then call `(\.node.*?)`", str(error))[1]
    exec(f"stack{call}", {"stack": cluster})


@pytest.mark.usefixtures("small_clusters")
def test_waits_for_streaming_name_a_missing_or_wrong_password(make_cluster):
    cluster = make_cluster(replicas=1)
    primary, (replica,) = cluster.primary(), cluster.replicas()
    password = conninfo_to_dict(primary.conninfo("replication"))["password"]

    replica.configure({"primary_conninfo": f"{replica.source(primary)} passfile=/nonexistent"})
    wait_until(lambda: len(replica.log("no password supplied")), 30, "a refused login", replica)
    with pytest.raises(WaitTimeout) as missing:
        cluster.wait_streaming(0.1)
    assert "demands a replication password" in missing.value.reason
    follow_repoint_advice(cluster, missing.value)

    primary.sql("ALTER ROLE labkit_replication PASSWORD 'changed'")
    primary.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
    wait_until(lambda: len(replica.log("password authentication failed")), 30, "a refused login", replica)
    with pytest.raises(WaitTimeout) as wrong:
        replica.repoint(primary, deadline_s=0.1)
    assert "rejects the replication password" in wrong.value.reason
    assert password not in str(wrong.value)
    primary.sql(f"ALTER ROLE labkit_replication PASSWORD '{password}'")
    follow_repoint_advice(cluster, wrong.value)


@needs("docker")
@pytest.mark.long
@pytest.mark.before_release
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("lab_data")
def test_failover_names_the_password_that_only_the_new_primary_demands(tmp_path):
    def append_password(node, password):
        conninfo = node.settings("primary_conninfo")["primary_conninfo"]
        node.configure({"primary_conninfo": f"{conninfo} password='{password}'"})

    with running(UNPUBLISHED, tmp_path) as project:
        stack = labkit.compose(project.name)
        old = stack.primary()
        project.compose("exec", old.name, "sh", "-c", 'sed -i "1i host replication all all trust" $PGDATA/pg_hba.conf')
        old.reload()
        senders = set(old.sql("SELECT pid FROM pg_stat_replication").pid)
        for replica in stack.replicas():
            append_password(replica, "")
        wait_until(lambda: senders.isdisjoint(old.sql("SELECT pid FROM pg_stat_replication").pid), 60, "new logins")
        project.wait_for_replicas(old.name, 2)
        predicted = list(stack.check().problem)

        old.kill()
        with contextlib.closing(labkit.FailoverSteps(stack, old.name)) as steps:
            steps.run()
        (missing,) = steps.left_behind.values()
        assert "demands a replication password" in missing.reason
        assert ["replication password" in problem for problem in predicted] == [True, True]

        replica = stack.node(missing.node)
        append_password(replica, "wr0ng-s3cret")
        with pytest.raises(ClusterError, match="rejects the replication password") as wrong:
            follow_repoint_advice(stack, missing)
        assert "wr0ng-s3cret" not in str(wrong.value)
        append_password(replica, UNPUBLISHED.replication_password)
        follow_repoint_advice(stack, wrong.value)
        project.wait_for_replicas(stack.primary().name, 1)
