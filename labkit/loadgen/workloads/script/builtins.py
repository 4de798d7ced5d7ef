"""The scripts that pgbench has built in, as its documentation gives them: the same statements in the same order."""

from __future__ import annotations

from typing import Final

from labkit._internal.names import BuiltInScript

_CHOICE = r"""\set aid random(1, 100000 * :scale)
\set bid random(1, 1 * :scale)
\set tid random(1, 10 * :scale)
\set delta random(-5000, 5000)
"""
_ACCOUNT = """UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
"""
_TELLER_AND_BRANCH = """UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
"""
_HISTORY = """INSERT INTO pgbench_history (tid, bid, aid, delta, mtime)
VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP);
"""

BUILTINS: Final[dict[BuiltInScript, str]] = {
    "select-only": r"""\set aid random(1, 100000 * :scale)
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
""",
    "simple-update": f"{_CHOICE}BEGIN;\n{_ACCOUNT}{_HISTORY}END;\n",
    "tpcb-like": f"{_CHOICE}BEGIN;\n{_ACCOUNT}{_TELLER_AND_BRANCH}{_HISTORY}END;\n",
}
"""By name."""
