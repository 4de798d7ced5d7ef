"""Setup files that create tables, on real servers."""

from pathlib import Path

import pytest

import labkit
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachedCluster, AttachedNode
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined
from labkit.kit.measuring import user_scripts
from labkit.loadgen.workloads.script import validation
from labkit.loadgen.workloads.script.parser import parse_script

SHOP = """CREATE SCHEMA shop;
/* Numbers
   from 1 */
CREATE TABLE shop.orders (id serial, total int);
INSERT INTO shop.orders (total) SELECT i FROM generate_series(1, 100) AS i;
CREATE FUNCTION shop.largest() RETURNS int BEGIN ATOMIC SELECT max(total) FROM shop.orders; END;
"""


def test_setup_creates_usable_analyzed_tables_and_reports_errors_by_line(cluster: Cluster, tmp_path: Path) -> None:
    """Tables in any schema are usable, and are analyzed so that autovacuum does not do that during the load."""
    (file := tmp_path / "shop.sql").write_text(SHOP, encoding="utf-8")
    primary = cluster.primary()
    others = AttachedCluster("others", "attach", [AttachedNode("pg1", primary.conninfo())], binaries="", version="")
    for user, servers in {"app": cluster, "admin": others}.items():
        user_scripts.create_tables(str(file), servers)
        with primary.connect(user) as connection:
            connection.execute("INSERT INTO shop.orders (total) SELECT shop.largest() + 1")
            found = connection.execute("SELECT reltuples FROM pg_class WHERE oid = 'shop.orders'::regclass").fetchone()
        assert found == (100,)
        file.write_text("DROP SCHEMA shop CASCADE;" + SHOP, encoding="utf-8")

    file.write_text("/* again */ BEGIN;" + SHOP, encoding="utf-8")
    with pytest.raises(ClusterError, match=r'setup: shop\.sql:1: schema "shop" already exists') as refused:
        user_scripts.create_tables(str(file), others)
    assert "DROP … IF EXISTS" in str(refused.value)
    file.write_text("BEGIN;\nDROP SCHEMA shop CASCADE;\nSELECT 1,\n  total FROM shop.orders;", encoding="utf-8")
    with pytest.raises(Declined, match=r'setup: shop\.sql:4:14: relation "shop.orders" does not exist'):
        user_scripts.create_tables(str(file), cluster)
    file.write_text("BEGIN;\nDROP SCHEMA shop CASCADE;", encoding="utf-8")
    with pytest.raises(BadInput, match=r"shop\.sql .*transaction"):
        user_scripts.create_tables(str(file), cluster)
    file.write_text("DROP SCHEMA shop CASCADE;", encoding="utf-8")
    user_scripts.create_tables(str(file), cluster)


DUMP = r"""-- Expected rows: 2
\restrict 4kQm2Zs7
SELECT pg_catalog.set_config('search_path', '', false);
CREATE TYPE public.flow AS ENUM ('slow');
CREATE FUNCTION public.twice(integer) RETURNS integer LANGUAGE sql RETURN ($1 * 2);
CREATE FUNCTION public.twice(text) RETURNS text LANGUAGE sql AS $_$ SELECT $1 || $1; $_$;
CREATE TABLE public."Rivers" (id integer NOT NULL, name text, how public.flow);
CREATE SEQUENCE public.rivers_id_seq;
COPY public."Rivers" (id, name) FROM stdin;
1	it's :here; -- /*
2	\N
\.

CREATE INDEX by_id ON public."Rivers" USING btree (id);
\unrestrict 4kQm2Zs7
"""


def test_dump_can_be_rerun_and_keeps_manually_created_tables(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "dump.sql"
    with cluster.primary().session() as connection:
        connection.execute("CREATE TABLE lakes AS SELECT 1 AS id")
        file.write_text(DUMP + "CREATE TABLE public.lakes ();", encoding="utf-8")
        with pytest.raises(ClusterError, match=r'dump\.sql:16: relation "lakes" already exists'):
            user_scripts.create_tables(str(file), cluster)
        file.write_text(DUMP, encoding="utf-8")
        for _ in range(2):
            user_scripts.create_tables(str(file), cluster)
        found = connection.execute('SELECT twice("Rivers".id), name FROM "Rivers", lakes ORDER BY 1').fetchall()
        connection.execute('DROP TABLE "Rivers", lakes; DROP TYPE flow; DROP SEQUENCE rivers_id_seq')
        connection.execute("DROP FUNCTION twice(int), twice(text)")
    assert found == [(2, "it's :here; -- /*"), (4, None)]


def test_missing_table_on_a_replica_is_reported_with_the_replica_lag(cluster: Cluster) -> None:
    primary, (first, last) = cluster.primary(), cluster.replicas()
    with primary.session() as connection, last.session() as there:
        there.execute("SELECT pg_wal_replay_pause()")
        try:
            paused = "SELECT WHERE pg_get_wal_replay_pause_state() = 'paused'"
            wait_until(lambda: there.execute(paused).rowcount == 1, 20, "the pause")
            connection.execute("CREATE TABLE fresh ()")
            made = sql.flush_wal(connection)
            wait_until(lambda: (first.lsn().replayed or 0) >= made, 20, "the table")
            with pytest.raises(BadInput) as refused:
                validation.validate_scripts([parse_script("TABLE fresh", "1.sql")], [primary, first, last], {}, 5.0)
        finally:
            there.execute("SELECT pg_wal_replay_resume()")
            connection.execute("DROP TABLE IF EXISTS fresh")
    lacks, why = refused.value.problems
    assert lacks.startswith(f"1.sql:1:7: {last.name}")
    assert lacks.endswith('relation "fresh" does not exist')
    assert f"behind {primary.name}" in why


@pytest.mark.parametrize(
    ("query", "advice"),
    [
        ('SELECT * FROM "a primary, a replica, a table"', "a file of SQL"),
        ("SELECT * FROM pgbench_absent", "a scale"),
        ("SELECT other.oid FROM pg_class", ""),
        ("""SELECT ': relation "pgbench_'::int""", ""),
    ],
)
def test_only_a_missing_table_gets_the_advice_to_create_tables(cluster, query, advice):
    with pytest.raises(BadInput) as refused:
        labkit.load_test(cluster, query, duration_s=1)
    assert bool(refused.value.remedies) == bool(advice)
    assert advice in str(refused.value)


def test_setup_script_is_refused_if_no_synchronous_standby_can_acknowledge(cluster: Cluster, tmp_path: Path) -> None:
    (file := tmp_path / "a.sql").write_text("SET statement_timeout = 1; SELECT pg_sleep(1);", encoding="utf-8")
    primary, waiting = cluster.primary(), {"synchronous_standby_names": "nobody", "synchronous_commit": "on"}
    before = primary.settings(waiting)
    primary.configure(waiting)
    try:
        wait_until(lambda: primary.settings(waiting) == waiting, 20, "the settings")
        with pytest.raises(ClusterError, match="commits hang"):
            user_scripts.create_tables(str(file), cluster)
    finally:
        primary.configure(before)
        wait_until(lambda: primary.settings(waiting) == before, 20, "the old settings")


def test_setup_refuses_to_drop_manually_created_dependent_objects(cluster: Cluster, tmp_path: Path) -> None:
    (file := tmp_path / "shop.sql").write_text(SHOP + "CREATE TYPE mood AS ENUM ('a');", encoding="utf-8")
    user_scripts.create_tables(str(file), cluster)
    with cluster.primary().session() as connection:
        connection.execute("""
            CREATE TABLE shop.mine AS SELECT 1 AS n; CREATE TABLE diary AS SELECT 1 AS id, 'a'::mood AS m;
            ALTER TABLE shop.orders ADD note text; CREATE INDEX by_total ON shop.orders (total)""")
        with pytest.raises(Declined, match="would drop") as refused:
            user_scripts.create_tables(str(file), cluster)
        named = "column note of table shop.orders, table shop.mine, column m of table diary, index shop.by_total"
        assert refused.value.reason.endswith(named)
        file.write_text("DROP TABLE shop.mine; CREATE TYPE mood AS ENUM ('b');", encoding="utf-8")
        with pytest.raises(Declined, match=": column m of table diary"):
            user_scripts.create_tables(str(file), cluster)
        assert connection.execute("SELECT m, note FROM diary, shop.orders").rowcount == 100
        connection.execute("DROP SCHEMA shop CASCADE; DROP TABLE diary; DROP TYPE mood")


def test_table_kept_by_if_not_exists_is_reported(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "kept.sql").write_text("CREATE TABLE IF NOT EXISTS guests (id int);" * 2, encoding="utf-8")
    for notices in (0, 1):
        user_scripts.create_tables(str(file), cluster)
        assert capsys.readouterr().out.count("guests") == notices
    cluster.primary().sql("DROP TABLE guests")


def test_a_missing_extension_names_the_remedy(cluster: Cluster, tmp_path: Path) -> None:
    (file := tmp_path / "extension.sql").write_text("CREATE EXTENSION no_such_extension;", encoding="utf-8")
    with pytest.raises(Declined, match="lacks") as refused:
        user_scripts.create_tables(str(file), cluster)
    assert ("LABKIT_PG_BIN" in str(refused.value)) == (cluster.provider == "embedded")
