"""New clusters fold the case of all letters, sort in byte order, and let `node.url` create tables."""

import pytest
from fixtures.clusters import MakeCluster
from fixtures.new_cluster_checks import check_folds_case_and_sorts_bytes, check_url_creates_tables

import labkit
from labkit.clusters.providers.embedded import creation
from labkit.loadgen.workloads.search_users import SearchUsersWorkload

pytestmark = pytest.mark.usefixtures("small_clusters")


@pytest.mark.before_release
def test_machine_without_a_utf8_locale_gets_a_cluster(
    initdb_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(creation, "CTYPE_LOCALES", ("xx_XX.UTF-8",))
    primary = initdb_cluster(replicas=0, settings={"fsync": "off"}).primary()
    if int(primary.settings(["server_version_num"])["server_version_num"]) >= 170000:
        check_folds_case_and_sorts_bytes(primary)


def test_prefix_search_uses_the_built_in_index_and_a_plain_one(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=0)
    labkit.seed(cluster, users=3000, locale="ru_RU")
    with cluster.primary().connect() as connection:
        connection.execute(f"PREPARE search (text, text) AS {SearchUsersWorkload.statement}")

        def explain_search() -> str:
            return "\n".join(line for (line,) in connection.execute("EXPLAIN EXECUTE search('Ольг%', 'Смир%')"))

        assert "users_names" in explain_search()
        assert "Index Cond: ((second_name ~>=~ 'Смир'" in explain_search()
        connection.execute("DROP INDEX users_names; CREATE INDEX plain ON users (second_name, first_name)")
        assert "Index Cond: ((second_name >= 'Смир'" in explain_search()


def test_up_grants_create_in_a_cluster_of_an_earlier_release(make_cluster: MakeCluster) -> None:
    primary = make_cluster(replicas=0).primary()
    primary.sql(
        "REVOKE CREATE, TEMP ON DATABASE labkit FROM labkit_app; REVOKE CREATE ON SCHEMA public FROM labkit_app"
    )
    check_url_creates_tables(labkit.up("own", replicas=0).primary())
