"""Sessions that share a login: fewer of them, and no answer that a new login would not give."""

import contextlib
import os
import resource

import psycopg
import pytest
from fix_cluster import restart

from labkit.clusters import connection_reuse, sql
from labkit.errors import ClusterError


def used(node) -> psycopg.Connection:
    with node.session() as connection:
        connection.execute("SELECT")
        return connection


def test_a_login_serves_the_next_session_and_ends_with_the_last(cluster) -> None:
    one, other = cluster.nodes[:2]
    assert used(one).closed
    with connection_reuse.reuse_connections():
        first = used(one)
        with connection_reuse.reuse_connections():
            assert used(one) is first
        assert used(other) is not first
        with one.session() as outer:
            inner = used(one)
        assert outer is first
        assert inner is not first
        with pytest.raises(ClusterError, match="division by zero"), one.session() as failed:
            failed.execute("SELECT 1 / 0")
        last = used(one)
        assert last is not failed
    assert all(connection.closed for connection in (first, inner, failed, last))


def test_a_new_login_is_made_after_a_reload_or_a_restart_and_none_hides_a_death(own_cluster) -> None:
    node = own_cluster.replicas()[0]
    with connection_reuse.reuse_connections():
        before = used(node)
        with node.session() as outer:
            node.configure({"work_mem": "7MB"})
        assert outer is before
        with node.session() as after:
            assert after is not before
            assert (
                sql.read_settings_fast(after, ["work_mem"]) == sql.settings(after, ["work_mem"]) == {"work_mem": "7MB"}
            )
        restart(node)
        assert used(node) is not after
        node.kill()
        assert own_cluster.roles()[node.name] is None


def test_a_process_with_many_open_files_can_share_logins(cluster) -> None:
    with contextlib.ExitStack() as undone:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        undone.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        for _ in range(1024):
            undone.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        assert [lag.state for lag in cluster.lag()] == ["streaming", "streaming"]
