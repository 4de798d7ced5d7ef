"""Embedded replicas would share the folder of a tablespace with their primary."""

import pytest
from fixtures.command_line import on_own
from psycopg import sql

from labkit.errors import Declined
from labkit.kit.measuring.user_scripts import create_tables

pytestmark = pytest.mark.usefixtures("small_clusters")


def test_a_tablespace_in_a_folder_is_refused_before_anything_runs(make_cluster, tmp_path):
    cluster = make_cluster(replicas=0)
    primary = cluster.primary()
    create = f"/* fast */ create\nTABLESPACE shared LOCATION '{cluster.directory('shared')}'"
    (setup := tmp_path / "setup.sql").write_text(f"CREATE TABLE earlier ();\n{create};\n")
    with primary.connect() as connection:
        for send in (
            lambda: primary.sql(setup.read_text()),
            lambda: create_tables(str(setup), cluster),
            lambda: connection.execute(create),
            lambda: connection.cursor().execute(sql.SQL(create)),
        ):
            with pytest.raises(Declined, match="CREATE TABLESPACE"):
                send()
    assert "is refused" in on_own("psql", "pg1", "-c", create).stderr
    assert primary.sql("SELECT FROM pg_class WHERE relname = 'earlier'").index.empty
    assert len(primary.sql("SELECT spcname, $$create tablespace a location '/b'$$ FROM pg_tablespace")) == 2


def test_the_advised_tablespace_has_separate_files_and_survives_a_restart(make_cluster):
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    for node in cluster.nodes:
        node.configure({"allow_in_place_tablespaces": True})
    primary.sql("CREATE TABLESPACE fast LOCATION ''")
    primary.sql("CREATE TABLE numbers TABLESPACE fast AS SELECT generate_series(1, 500)")
    cluster.wait_for_catchup()
    replica.stop()
    replica.start()
    primary.stop()
    replica.promote()
    replica.sql("TRUNCATE numbers")
    primary.start()
    assert len(primary.sql("TABLE numbers")) == 500
