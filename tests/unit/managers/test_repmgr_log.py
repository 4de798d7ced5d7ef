"""Parsing of repmgr's logs and of the output of `repmgr cluster show`."""

import os
from pathlib import Path

from labkit.managers.managed_cluster import ClusterMember
from labkit.managers.repmgr import cluster
from labkit.managers.repmgr.cluster import parse_cluster_show, read_and_delete_rejoin_logs

FAILOVER_LOG = """\
[2026-12-17 17:39:43] [WARNING] unable to connect to upstream node "pg1" (ID: 1)
[2026-12-17 17:39:43] [INFO] checking state of node "pg1" (ID: 1), 1 of 1 attempts
[2026-12-17 17:39:43] [WARNING] unable to reconnect to node "pg1" (ID: 1) after 1 attempts
[2026-12-17 17:39:43] [NOTICE] promotion candidate is "pg2" (ID: 2)
[2026-12-17 17:39:43] [INFO] promote_command is:
  "/usr/lib/postgresql/15/bin/repmgr standby promote -f /srv/pg2/repmgr.conf --log-to-file"
[2026-12-17 17:39:44] [NOTICE] STANDBY PROMOTE successful
""".splitlines(keepends=True)
SELF_LOST = ["[2026-12-17 17:40:03] [WARNING] unable to reconnect to node 2 after 1 attempts\n"]
PROMOTION_LOG = """\
2026-12-17 17:39:43.585 UTC [9726]  00000 LOG:  received promote request
2026-12-17 17:39:43.609 UTC [9726]  00000 LOG:  selected new timeline ID: 2
2026-12-17 17:39:43.881 UTC [9726]  00000 LOG:  archive recovery complete
2026-12-17 17:39:43.928 UTC [9690]  00000 LOG:  database system is ready to accept connections
2026-12-17 17:39:46.078 UTC [10587] pg3 00000 LOG:  received replication command: IDENTIFY_SYSTEM
""".splitlines(keepends=True)
NODES = """\
 ID | Name | Role    | Status    | Upstream | Location | Priority | Timeline | Connection string
----+------+---------+-----------+----------+----------+----------+----------+-------------------------------------
 1  | pg1  | primary | - failed  | ?        | default  | 100      |          | host=127.0.0.1 port=22000 dbname=r
 2  | pg2  | primary | * running |          | default  | 100      | 4        | host=127.0.0.1 port=22040 dbname=r
 3  | pg3  | standby |   running | pg2      | default  | 100      | 1        | host=127.0.0.1 port=22025 dbname=r

WARNING: following issues were detected
  - unable to connect to node "pg1" (ID: 1)
"""
SECOND = 1797529183


def test_logs_are_parsed_into_failover_phases() -> None:
    """repmgrd logs whole seconds; PostgreSQL's promote request in the same second gives a more precise time."""
    entries = cluster.parse_repmgr_failover_logs([FAILOVER_LOG, SELF_LOST], {"pg2": PROMOTION_LOG, "pg3": []})
    assert [(round(entry.at_s - SECOND, 3), entry.node, entry.phase) for entry in entries] == [
        (0.585, "pg1", "detected"),
        (0.585, "pg2", "elected"),
        (0.881, "pg2", "promoted"),
    ]


def test_detection_without_a_promotion_is_dated_to_the_end_of_its_second() -> None:
    (entry,) = cluster.parse_repmgr_failover_logs([FAILOVER_LOG], {})
    assert (entry.at_s, entry.phase) == (SECOND + 1, "detected")


def test_cluster_show_lists_a_failed_primary_as_old_primary() -> None:
    assert parse_cluster_show(NODES) == [
        ClusterMember("pg1", "old primary", "- failed"),
        ClusterMember("pg2", "primary", "* running", timeline=4),
        ClusterMember("pg3", "replica", "running", timeline=1),
    ]


def test_rejoin_logs_are_read_only_from_regular_files_owned_by_the_user(tmp_path: Path) -> None:
    own, folders = tmp_path / "node-rejoin.1.log", [Path("/servers/pg1")]
    own.write_text("/servers/pg1 follows", encoding="utf-8")
    os.mkfifo(tmp_path / "node-rejoin.pipe.log")
    (tmp_path / "node-rejoin.link.log").symlink_to(own)
    assert read_and_delete_rejoin_logs(tmp_path, os.geteuid() + 1, folders) == ""
    assert read_and_delete_rejoin_logs(tmp_path, os.geteuid(), folders) == "/servers/pg1 follows"
    assert not own.exists()
