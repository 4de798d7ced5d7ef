import psycopg
import pytest
import shop

from labkit import TemporaryCluster


@pytest.fixture(scope="session", autouse=True)
def schema(postgres_session_cluster: TemporaryCluster) -> None:
    """Make the tables once. Every test begins with the snapshot."""
    with psycopg.connect(postgres_session_cluster.url) as connection:
        connection.execute(shop.SCHEMA)
    postgres_session_cluster.snapshot()
