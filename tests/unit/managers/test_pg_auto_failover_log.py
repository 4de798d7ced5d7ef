"""Parsing the pg_auto_failover monitor's log. The lines are from real clusters, minus the other nodes' reports."""

from labkit.managers.pg_auto_failover import cluster

WHOLE_NODE_KILLED = """\
2026-12-17 17:43:56.021 UTC [23641]  00000 LOG:  Node node 1 "pg1" (127.0.0.1:21741) is marked as unhealthy by the monitor
2026-12-17 17:43:57.785 UTC [24881] [unknown] 00000 LOG:  Setting goal state of node 1 "pg1" (127.0.0.1:21741) to draining after it became unhealthy.
2026-12-17 17:43:57.786 UTC [24881] [unknown] 00000 LOG:  Setting goal state of node 2 "pg2" (127.0.0.1:21365) to report_lsn to find the failover candidate
2026-12-17 17:44:01.547 UTC [25185] [unknown] 00000 LOG:  New state is reported by node 2 "pg2" (127.0.0.1:21365) with LSN 0/406B1E0: report_lsn
2026-12-17 17:44:01.565 UTC [25185] [unknown] 00000 LOG:  Setting goal state of node 2 "pg2" (127.0.0.1:21365) to prepare_promotion after node 1 "pg1" (127.0.0.1:21741) became unhealthy and 2 nodes reported their LSN position.
2026-12-17 17:44:04.217 UTC [25373] [unknown] 00000 LOG:  New state is reported by node 2 "pg2" (127.0.0.1:21365): "prepare_promotion"
2026-12-17 17:44:04.251 UTC [25373] [unknown] 00000 LOG:  Setting goal state of node 1 "pg1" (127.0.0.1:21741) to demote_timeout and node 2 "pg2" (127.0.0.1:21365) to stop_replication after node 2 "pg2" (127.0.0.1:21365) converged to prepare_promotion.
2026-12-17 17:44:07.290 UTC [25560] [unknown] 00000 LOG:  New state is reported by node 2 "pg2" (127.0.0.1:21365): "stop_replication"
2026-12-17 17:44:07.756 UTC [25598] [unknown] 00000 LOG:  New state is reported by node 2 "pg2" (127.0.0.1:21365): "wait_primary"
2026-12-17 17:44:10.485 UTC [25767] [unknown] 00000 LOG:  New state is reported by node 2 "pg2" (127.0.0.1:21365): "primary"
"""  # noqa: E501
FIRST_REPLICA_JOINS = """\
2026-12-17 18:09:46.696 UTC [28783] [unknown] 00000 LOG:  New state is reported by node 1 "pg1" (127.0.2.1:21294): "single"
2026-12-17 18:09:48.389 UTC [28844] [unknown] 00000 LOG:  Setting goal state of node 1 "pg1" (127.0.2.1:21294) to wait_primary after node 2 "pg2" (127.0.2.2:21826) joined.
2026-12-17 18:09:49.116 UTC [28856] [unknown] 00000 LOG:  New state is reported by node 1 "pg1" (127.0.2.1:21294): "wait_primary"
"""  # noqa: E501
SWITCHOVER = """\
2026-12-17 18:14:02.769 UTC [12359] [unknown] 00000 LOG:  Setting goal state of node 2 "pg2" (127.0.2.2:21826)at LSN 0/4071970 to draining after a user-initiated failover.
2026-12-17 18:14:04.064 UTC [12469] [unknown] 00000 LOG:  New state is reported by node 2 "pg2" (127.0.2.2:21826): "draining"
2026-12-17 18:14:07.199 UTC [12706] [unknown] 00000 LOG:  Updating candidate priority back to 50 for node 2 "pg2" (127.0.2.2:21826)
2026-12-17 18:14:07.199 UTC [12706] [unknown] 00000 LOG:  Setting goal state of node 1 "pg1" (127.0.2.1:21294) to prepare_promotion and 3 nodes reported their LSN position.
2026-12-17 18:14:11.100 UTC [12992] [unknown] 00000 LOG:  New state is reported by node 1 "pg1" (127.0.2.1:21294): "wait_primary"
2026-12-17 18:14:15.526 UTC [13314] [unknown] 00000 LOG:  New state is reported by node 1 "pg1" (127.0.2.1:21294): "primary"
"""  # noqa: E501


def test_monitor_log_is_parsed_into_failover_phases() -> None:
    entries = cluster.parse_monitor_log(WHOLE_NODE_KILLED.splitlines())
    assert [(each.phase, each.node) for each in entries] == [
        ("detected", "pg1"),
        ("elected", "pg2"),
        ("promoted", "pg2"),
    ]
    assert [round(each.at_s - entries[0].at_s, 3) for each in entries] == [0, 3.78, 9.971]
    assert entries[0].at_s == 1797529437.785, "seconds since 1970, whatever the time zone here"


def test_first_replica_joining_is_not_a_failover() -> None:
    assert cluster.parse_monitor_log(FIRST_REPLICA_JOINS.splitlines()) == []


def test_switchover_has_the_same_phases_as_a_failover() -> None:
    entries = cluster.parse_monitor_log((FIRST_REPLICA_JOINS + SWITCHOVER).splitlines())
    assert [(each.phase, each.node) for each in entries] == [
        ("detected", "pg2"),
        ("elected", "pg1"),
        ("promoted", "pg1"),
    ]
