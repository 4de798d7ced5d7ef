"""The application under test: a shop that stores orders."""

import time

import psycopg

SCHEMA = "CREATE TABLE orders (id text PRIMARY KEY)"


class Shop:
    """Writes to `url`, and reads from `replica_url` if there is one."""

    def __init__(self, url: str, replica_url: str | None = None) -> None:
        self.url, self.replica_url = url, replica_url or url

    def order(self, order_id: str, patience_s: float = 0.0) -> None:
        """Store an order. A commit whose answer was lost may have happened, so a second try adds nothing."""
        give_up = time.monotonic() + patience_s
        while True:
            try:
                with psycopg.connect(self.url, connect_timeout=2) as connection:
                    connection.execute("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", [order_id])
                return
            except psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction:
                if time.monotonic() >= give_up:
                    raise
                time.sleep(0.05)

    def orders(self) -> list[str]:
        """All orders; from the primary if the replica does not answer."""
        try:
            connection = psycopg.connect(self.replica_url, connect_timeout=2)
        except psycopg.OperationalError:
            connection = psycopg.connect(self.url, connect_timeout=2)
        with connection:
            return [order_id for (order_id,) in connection.execute("SELECT id FROM orders ORDER BY id")]
