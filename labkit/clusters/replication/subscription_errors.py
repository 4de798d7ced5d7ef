"""The errors that keep stopping a subscriber's workers. PostgreSQL records their text only in the server log.

An error belongs to a subscription if its process has logged its start as one of that subscription's workers. This needs
a log in English, with the time and `[%p]` in log_line_prefix.
"""

import datetime as dt
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.error_text import escape_control_characters
from labkit._internal.log_entries import LogEntry, parse_entries
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters import sql
from labkit.clusters.logs import node_log
from labkit.clusters.node import Node
from labkit.clusters.waiting import becomes_true_within

_LOG_LINES = 2000
_NEW_WORKER_S = 1.0  # A worker that is this young may not have reached the error yet.
_PID = re.compile(r"\[(\d+)\]")
# `logical replication table synchronization worker for subscription "shop", table "notes" has started`
_WORKER_STARTED = re.compile(
    r"(?:00000: )?logical replication (?P<kind>apply|parallel apply|table synchronization) worker "
    r'for subscription "(?P<subscription>.*?)"(?:, table "(?P<table>.*)")? has started'
)
# A failed worker restarts within about two retry intervals, so an older error does not describe the present.
_CLOCK_QUERY = """
SELECT clock_timestamp() AT TIME ZONE current_setting('log_timezone'),
       2 * current_setting('wal_retrieve_retry_interval')::interval + interval '5 s'"""


class _Task(NamedTuple):
    """A worker's job: to copy `table`, or to apply the subscription's changes if that is None."""

    subscription: str
    table: str | None


@dataclass
class _Attempt:
    started: LogEntry
    follows_error: bool
    error: LogEntry | None = None


def describe_subscription_errors(node: Node) -> list[str]:
    """Describe each error that has just ended the latest worker of an enabled subscription; none if that is unknown."""
    with OptionalReading(), node._own_session(connect_timeout=2) as connection:
        with sql.open_short_transaction(connection):
            enabled = connection.execute("SELECT subname::text, subconninfo FROM pg_subscription WHERE subenabled")
            subscriptions = enabled.fetchall()
        names = {name for name, _ in subscriptions}
        passwords = [str(password) for _, text in subscriptions if (password := conninfo_to_dict(text).get("password"))]
        return [
            _describe_error(node, task, error, passwords)
            for task, error in _read_current_errors(node, connection).items()
            if task.subscription in names
        ]
    return []


def _read_current_errors(node: Node, connection: sql.Connection) -> dict[_Task, LogEntry]:
    """Return the recent error of each task's latest attempt. Wait briefly for the outcome of a retry in progress."""
    errors: dict[_Task, LogEntry] = {}

    def is_settled() -> bool:
        nonlocal errors
        attempts = _find_latest_attempts(parse_entries(node_log.read_raw_tail(node, _LOG_LINES).split("\n")))
        now, max_age = sql.fetch_row(connection, _CLOCK_QUERY)
        errors = {task: a.error for task, a in attempts.items() if a.error and _is_recent(a.error, now, max_age)}
        retries = [attempt for attempt in attempts.values() if attempt.follows_error and not attempt.error]
        return not any(_is_recent(retry.started, now, dt.timedelta(seconds=_NEW_WORKER_S)) for retry in retries)

    becomes_true_within(is_settled, _NEW_WORKER_S, interval_s=0.05)
    return errors


def _find_latest_attempts(entries: Iterable[LogEntry]) -> dict[_Task, _Attempt]:
    """Return the latest attempt at each task, with the first error that one of its processes has logged."""
    latest: dict[_Task, _Attempt] = {}
    by_pid: dict[str, _Attempt] = {}
    for entry in entries:
        if not (pid := _PID.search(entry.prefix)):
            continue
        if entry.level == "ERROR" and (attempt := by_pid.pop(pid[1], None)):
            attempt.error = attempt.error or entry
        elif entry.level == "LOG" and (started := _WORKER_STARTED.fullmatch(entry.message_lines[0])):
            task = _Task(started["subscription"], started["table"])
            previous = latest.get(task)
            if previous is None or started["kind"] != "parallel apply":  # A parallel worker joins its leader's attempt.
                latest[task] = _Attempt(entry, follows_error=bool(previous and previous.error))
            by_pid[pid[1]] = latest[task]
    return latest


def _is_recent(entry: LogEntry, now: dt.datetime, max_age: dt.timedelta) -> bool:
    logged_at = entry.parse_time()
    return logged_at is not None and abs(now - logged_at) <= max_age


def _describe_error(node: Node, task: _Task, error: LogEntry, passwords: list[str]) -> str:
    """Quote only the error's first line, because its DETAIL may hold the values of a row."""
    (message,) = node_log.mask_node_secrets(node, [redact_passwords(error.message, passwords)])
    action = "to apply changes" if task.table is None else f'to copy the table "{task.table}"'
    first_line = message.partition("\n")[0]
    text = f'{node.name}: the last attempt of the subscription "{task.subscription}" {action} failed: {first_line}'
    return escape_control_characters(text, "")
