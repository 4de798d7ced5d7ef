"""The snapshot of server settings and indexes that a run records."""

from labkit.clusters.cluster import Cluster
from labkit.clusters.settings.config_snapshot import read_configurations
from labkit.clusters.waiting import wait_until
from labkit.results.schema import NonDefaultSetting


def test_snapshot_records_settings_and_indexes_without_secrets_or_lock_waits(cluster: Cluster) -> None:
    primary = cluster.primary()
    with primary.session() as connection:
        connection.execute("CREATE TABLE noted (day date, total int, code text)")
        try:
            connection.execute("CREATE INDEX by_day ON noted (day DESC) INCLUDE (total) WHERE code = 'hunter2'")
            connection.execute('CREATE INDEX "two\nlines" ON noted (total)')
            primary.configure({"work_mem": "65536", "archive_command": "true hunter2"})
            wait_until(lambda: primary.settings(["work_mem"]) == {"work_mem": "64MB"}, 30, "the reload")
            with connection.transaction():
                connection.execute("LOCK TABLE noted")
                found = read_configurations(cluster.nodes)
        finally:
            primary.configure({"work_mem": None, "archive_command": None})
            connection.execute("DROP TABLE noted")
    assert found[primary.name].settings["work_mem"] == NonDefaultSetting(value="64MB", default="4MB")
    assert (found[primary.name].indexes or {})["public.by_day"] == "noted (day desc, total included) partial"
    assert "public.two\\nlines" in (found[primary.name].indexes or {})
    assert "hunter2" not in repr(found)
    assert "password" not in repr(found)
