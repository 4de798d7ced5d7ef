from collections.abc import Iterator

import psycopg
import pytest

import labkit


class App:
    def __init__(self, url: str) -> None:
        self.url = url

    def save(self, order: str) -> None:
        with psycopg.connect(self.url) as connection:
            connection.execute("CREATE TABLE orders (item text)")
            connection.execute("INSERT INTO orders VALUES (%s)", [order])

    def load(self) -> str:
        with psycopg.connect(self.url) as connection:
            ((order,),) = connection.execute("SELECT item FROM orders")
        return str(order)


@pytest.fixture
def cluster() -> Iterator[labkit.TemporaryCluster]:
    with labkit.cluster(replicas=2) as c:
        yield c


def test_replicated_order_survives_a_failover(cluster: labkit.TemporaryCluster) -> None:
    old = cluster.primary()
    App(old.url).save("x")
    cluster.wait_for_catchup()
    old.kill()
    assert App(cluster.failover().url).load() == "x"
    cluster.rejoin(old)
