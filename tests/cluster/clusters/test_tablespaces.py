"""Local replicas would share the folder of a tablespace with their primary."""


def test_a_shared_tablespace_warns_and_the_advised_one_has_separate_files(make_cluster, capsys):
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    primary.sql(f"CREATE TABLESPACE shared LOCATION '{cluster.directory('shared')}'")
    advice = capsys.readouterr().err.splitlines()[-1]
    cluster.wait_for_catchup()
    primary.sql("DROP TABLESPACE shared")
    primary.sql(advice)
    assert not capsys.readouterr().err
    primary.sql("CREATE TABLE numbers TABLESPACE name AS SELECT generate_series(1, 500)")
    cluster.wait_for_catchup()
    primary.stop()
    replica.promote()
    replica.sql("TRUNCATE numbers")
    primary.start()
    assert len(primary.sql("TABLE numbers")) == 500
