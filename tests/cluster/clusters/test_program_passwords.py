"""`Node.run` keeps the passwords of other clusters off the command line too."""

from labkit.clusters.cluster import Cluster


def test_a_connection_string_inside_sql_gets_a_passfile(cluster: Cluster) -> None:
    statement = "SELECT 'host=127.0.0.1 password=of-another_cluster dbname=lab'"
    output = cluster.primary().run("psql", "-At", "-c", statement, "-c", r"\! ps -ww -o args= -p $PPID")
    assert ("psql" in output, "passfile=" in output, "of-another_cluster" in output) == (True, True, False)
