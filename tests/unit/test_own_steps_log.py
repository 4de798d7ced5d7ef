"""What the watcher of labkit's own steps writes is read again as what it did."""

from __future__ import annotations

from labkit.ha.managers.builtin import log
from labkit.ha.managers.managed_cluster import FailoverLogEntry

AT_S = 1_797_528_951.837274
RECORDED = """\
2026-12-17T17:35:50.826748Z pg1 watched: it is the primary, on timeline 1
2026-12-17T17:35:51.837274Z pg1 detected: server closed the connection unexpectedly; Connection refused
2026-12-17T17:35:51.884506Z pg2 elected: it is promoted
2026-12-17T17:35:52.199986Z pg2 promoted: it takes writes
2026-12-17T17:36:00.476604Z pg1 returned: rejoined by pg_rewind
Traceback (most recent call last):
"""


def test_recorded_lines_tell_of_a_failover() -> None:
    said = list(log.parse_watcher_log(RECORDED.splitlines(keepends=True)))
    assert [(each.phase, each.node) for each in said] == [("detected", "pg1"), ("elected", "pg2"), ("promoted", "pg2")]
    assert said[0] == FailoverLogEntry(
        AT_S, "pg1", "detected", "server closed the connection unexpectedly; Connection refused"
    )


def test_a_line_is_one_line() -> None:
    written = log.format_line(AT_S, "pg1", "detected", "it ended\n\tIs the server running?")
    assert list(log.parse_watcher_log([written])) == [
        FailoverLogEntry(AT_S, "pg1", "detected", "it ended; Is the server running?")
    ]


def test_steps_that_no_phase_ends_with_have_no_line() -> None:
    assert log.format_step(AT_S, "survey", {}) is None
    taken = log.format_step(AT_S, "decide", {"chosen": "pg3, promoted before,"})
    assert taken is not None
    assert [said.node for said in log.parse_watcher_log([taken])] == ["pg3"]
