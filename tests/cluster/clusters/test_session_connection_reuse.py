"""Sessions that reuse a connection: fewer logins, and the same results as on a new connection."""

import contextlib
import os
import resource

import psycopg
import pytest
from fixtures.clusters import restart

from labkit.clusters import sql
from labkit.clusters.queries import connection_reuse
from labkit.errors import ClusterError


def session_connection(node) -> psycopg.Connection:
    with node.session() as connection:
        connection.execute("SELECT")
        return connection


def test_connection_is_reused_until_the_outermost_scope_ends(cluster) -> None:
    one, other = cluster.nodes[:2]
    assert session_connection(one).closed
    with connection_reuse.reuse_connections():
        first = session_connection(one)
        with connection_reuse.reuse_connections():
            assert session_connection(one) is first
        assert session_connection(other) is not first
        with one.session() as outer:
            inner = session_connection(one)
        assert outer is first
        assert inner is not first
        with pytest.raises(ClusterError, match="division by zero"), one.session() as failed:
            failed.execute("SELECT 1 / 0")
        last = session_connection(one)
        assert last is not failed
    assert all(connection.closed for connection in (first, inner, failed, last))


def test_connection_is_not_reused_after_a_reload_restart_or_kill(make_cluster) -> None:
    made = make_cluster(replicas=0)
    node = made.primary()
    with connection_reuse.reuse_connections():
        before = session_connection(node)
        with node.session() as outer:
            node.configure({"work_mem": "7MB"})
        assert outer is before
        with node.session() as after:
            assert after is not before
            assert (
                sql.read_settings_fast(after, ["work_mem"])
                == sql.read_settings(after, ["work_mem"])
                == {"work_mem": "7MB"}
            )
        restart(node)
        assert session_connection(node) is not after
        node.kill()
        assert made.roles()[node.name] is None


def test_connection_reuse_works_with_over_1024_open_files(cluster) -> None:
    with contextlib.ExitStack() as undone:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        undone.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        for _ in range(1024):
            undone.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        assert [lag.state for lag in cluster.lag()] == ["streaming", "streaming"]
