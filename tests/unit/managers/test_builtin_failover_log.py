"""The log of the built-in failover's watcher is parsed back into failover phases."""

from labkit.managers.builtin import watcher_log
from labkit.managers.managed_cluster import FailoverLogEntry

AT_S = 1_797_528_951.837274
RECORDED = """\
2026-12-17T17:35:50.826748Z pg1 watched: it is the primary, on timeline 1
2026-12-17T17:35:51.837274Z pg1 detected: server closed the connection unexpectedly; Connection refused
2026-12-17T17:35:51.884506Z pg2 elected: it is promoted
2026-12-17T17:35:52.199986Z pg2 promoted: it takes writes
2026-12-17T17:36:00.476604Z pg1 returned: rejoined by pg_rewind
Traceback (most recent call last):
"""


def test_watcher_log_is_parsed_into_failover_phases() -> None:
    entries = list(watcher_log.parse_watcher_log(RECORDED.splitlines(keepends=True)))
    assert [(each.phase, each.node) for each in entries] == [
        ("detected", "pg1"),
        ("elected", "pg2"),
        ("promoted", "pg2"),
    ]
    assert entries[0] == FailoverLogEntry(
        AT_S, "pg1", "detected", "server closed the connection unexpectedly; Connection refused"
    )


def test_multiline_message_is_logged_as_one_line() -> None:
    written = watcher_log.format_line(AT_S, "pg1", "detected", "it ended\n\tIs the server running?")
    assert list(watcher_log.parse_watcher_log([written])) == [
        FailoverLogEntry(AT_S, "pg1", "detected", "it ended; Is the server running?")
    ]


def test_only_steps_that_end_a_phase_are_logged() -> None:
    assert watcher_log.format_step(AT_S, "survey", {}) is None
    taken = watcher_log.format_step(AT_S, "decide", {"chosen": "pg3, promoted before,"})
    assert taken is not None
    assert [entry.node for entry in watcher_log.parse_watcher_log([taken])] == ["pg3"]
