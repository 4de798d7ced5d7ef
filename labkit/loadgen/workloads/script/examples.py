"""A table and queries that come with labkit, named in the place of files: they work from any folder."""

from __future__ import annotations

from typing import Final

TABLE: Final = "example:orders"
COUNT_ORDERS: Final = "SELECT count(*) FROM orders WHERE region = 3;\n"

SETUPS: Final = {
    # Without parallel workers: how many of them start depends on what else runs.
    TABLE: """CREATE TABLE orders (id int NOT NULL, region int NOT NULL, total int NOT NULL)
WITH (parallel_workers = 0);
INSERT INTO orders SELECT i, i % 10, i % 997 FROM generate_series(1, 300000) AS i;
ALTER TABLE orders ADD PRIMARY KEY (id);
"""
}
SCRIPTS: Final = {
    "example:count-orders": COUNT_ORDERS,
    "example:find-order": "\\set id random(1, 300000)\nSELECT * FROM orders WHERE id = :id;\n-- expect rows=1\n",
}
