"""The scripts that need no file: pgbench's built-in scripts, and labkit's example table and queries."""

from typing import Final

from labkit._internal.names import BuiltInScript

_SET_VARIABLES = r"""\set aid random(1, 100000 * :scale)
\set bid random(1, 1 * :scale)
\set tid random(1, 10 * :scale)
\set delta random(-5000, 5000)
"""
_UPDATE_ACCOUNT = """UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
"""
_UPDATE_TELLER_AND_BRANCH = """UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
"""
_INSERT_HISTORY = """INSERT INTO pgbench_history (tid, bid, aid, delta, mtime)
VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP);
"""

PGBENCH_BUILTIN_SCRIPTS: Final[dict[BuiltInScript, str]] = {
    "select-only": r"""\set aid random(1, 100000 * :scale)
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
""",
    "simple-update": f"{_SET_VARIABLES}BEGIN;\n{_UPDATE_ACCOUNT}{_INSERT_HISTORY}END;\n",
    "tpcb-like": f"{_SET_VARIABLES}BEGIN;\n{_UPDATE_ACCOUNT}{_UPDATE_TELLER_AND_BRANCH}{_INSERT_HISTORY}END;\n",
}
"""pgbench's built-in scripts by name, with the same statements in the same order as in its documentation."""

# A name such as "example:orders" is accepted in place of a file path, so the examples work from any directory.
EXAMPLE_TABLE: Final = "example:orders"
COUNT_ORDERS_SQL: Final = "SELECT count(*) FROM orders WHERE region = 3;\n"

EXAMPLE_SETUPS: Final = {
    # Parallel workers are disabled for repeatable timings: how many of them start depends on what else is running.
    EXAMPLE_TABLE: """CREATE TABLE orders (id int NOT NULL, region int NOT NULL, total int NOT NULL)
WITH (parallel_workers = 0);
INSERT INTO orders SELECT i, i % 10, i % 997 FROM generate_series(1, 300000) AS i;
ALTER TABLE orders ADD PRIMARY KEY (id);
"""
}
EXAMPLE_SCRIPTS: Final = {
    "example:count-orders": COUNT_ORDERS_SQL,
    "example:find-order": "\\set id random(1, 300000)\nSELECT * FROM orders WHERE id = :id;\n-- expect rows=1\n",
}
