from concurrent.futures import ThreadPoolExecutor

from shop import Shop

from labkit import TemporaryCluster


def test_an_order_survives_a_failover(postgres_cluster: TemporaryCluster) -> None:
    old = postgres_cluster.primary()
    Shop(old.url).order("a")
    postgres_cluster.wait_for_catchup()
    old.kill()
    assert Shop(postgres_cluster.failover().url).orders() == ["a"]
    postgres_cluster.rejoin(old)


def test_an_order_waits_for_the_next_primary(postgres_cluster: TemporaryCluster) -> None:
    shop = Shop(postgres_cluster.url)
    postgres_cluster.synchronous("ANY", 1)
    shop.order("a")
    postgres_cluster.primary().kill()
    with ThreadPoolExecutor() as customers:
        ordered = customers.submit(shop.order, "b", patience_s=30)
        postgres_cluster.failover()
        ordered.result()
    assert shop.orders() == ["a", "b"]


def test_without_synchronous_commits_a_confirmed_order_can_be_lost(postgres_cluster: TemporaryCluster) -> None:
    shop = Shop(postgres_cluster.url)
    postgres_cluster.partition(postgres_cluster.primary())
    shop.order("a")
    postgres_cluster.failover()
    assert postgres_cluster.lost_commits
    assert shop.orders() == []


def test_a_replica_that_is_cut_off_shows_old_orders(postgres_cluster: TemporaryCluster) -> None:
    replica = postgres_cluster.replicas()[0]
    shop = Shop(postgres_cluster.url, replica.url)
    postgres_cluster.partition(replica)
    shop.order("a")
    assert shop.orders() == []
    postgres_cluster.heal(replica)
    postgres_cluster.wait_for_catchup()
    assert shop.orders() == ["a"]


def test_orders_are_shown_while_a_replica_hangs(postgres_cluster: TemporaryCluster) -> None:
    replica = postgres_cluster.replicas()[0]
    shop = Shop(postgres_cluster.url, replica.url)
    replica.freeze()
    shop.order("a")
    assert shop.orders() == ["a"]
