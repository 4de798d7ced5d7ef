"""Proving from a primary's log that commits waited for a synchronous replica."""

import pytest

from labkit.clusters.logs.server_log import convert_to_utc, describe_unreadable_logging, parse_timestamp
from labkit.failover.offline_state import parse_sync_history

START = "starting PostgreSQL 18.1"
SYNC = 'standby "pg2" is now a candidate for quorum synchronous standby'


def at(second):
    return f"2026-01-01 00:00:{second:02}.000 UTC"


def names(value):
    return f'parameter "synchronous_standby_names" changed to "{value}"'


def is_proven(messages, commit_second, needed=1):
    """The n-th message is logged at second 10 n."""
    log = "\n".join(f"{at(10 * n)} [7]  00000 LOG:  {message}" for n, message in enumerate(messages))
    return not parse_sync_history(log, ["pg1", "pg2"], needed).explain_unproven_quorum(
        parse_timestamp(at(commit_second)), None
    )


RESET = 'parameter "synchronous_standby_names" removed from configuration file, reset to default'


@pytest.mark.parametrize(
    ("messages", "commit_second", "proven"),
    [
        ([START, SYNC], 5, True),
        ([START], 5, False),
        ([SYNC], 5, False),
        ([START, SYNC, START, SYNC], 15, False),
        ([START, SYNC, RESET, names("ANY 1 (pg2)"), SYNC], 25, False),
        ([START, SYNC, RESET, names("ANY 1 (pg2)"), SYNC], 35, True),
        ([START, SYNC, RESET, names("ANY 1 (pg2)")], 35, False),
        ([START, SYNC, names("ANY 1 (pg2)")], 15, True),
        ([START, SYNC, names("")], 55, False),
        ([START, SYNC, names("").replace("synchronous_standby", "Synchronous_STANDBY")], 55, False),
        ([START, SYNC, 'parameter "SYNCHRONOUS_COMMIT" changed to "No"'], 55, False),
        ([START, SYNC, names("\n\t")], 55, False),
        ([START, SYNC, SYNC.replace("pg2", "")], 55, False),
        ([f"00000: {START}", f"00000: {SYNC}"], 5, True),
        ([START, names("ANY 2 (pg2, pg3)"), SYNC, names("ANY 1 (pg2, pg3)")], 15, True),
        ([START, SYNC, SYNC.replace("pg2", "archiver")], 55, False),
        ([START, SYNC, f"statement: SELECT 'LOG:  {names('')}'"], 55, True),
    ],
)
def test_commit_is_proven_synchronous_only_after_the_setting_was_last_raised(messages, commit_second, proven):
    assert is_proven(messages, commit_second) == proven


@pytest.mark.parametrize(
    ("name", "readable", "unreadable"),
    [
        ("logging_collector", "off", "on"),
        ("log_destination", "syslog, STDERR", "syslog"),
        ("log_min_messages", "error", "panic"),
        ("lc_messages", "en_US.UTF-8", "cs_CZ.UTF-8"),
        ("lc_messages", "C", ""),
        ("log_line_prefix", "%p %m %q%u ", "%t %%m %q%m "),
    ],
)
def test_logging_settings_that_hide_messages_are_named(name, readable, unreadable):
    assert not describe_unreadable_logging({name: readable})
    assert name in describe_unreadable_logging({name: unreadable})


def test_raising_the_number_of_replicas_does_not_cover_earlier_commits():
    assert not is_proven([START, names("ANY 1 (pg2, pg3)"), SYNC, names("ANY 2 (pg2, pg3)")], 25, needed=2)


@pytest.mark.parametrize("prefix", ["2026-01-01 00:00:00 UTC [7]: ", "", "2026-01-01 00:00:00.123 IST "])
@pytest.mark.parametrize(
    ("messages", "blames_prefix"),
    [
        ([START, names("ANY 1 (pg2)"), SYNC], True),
        ([START, names(""), START, SYNC], True),
        ([START, names("ANY 1 (pg2)"), SYNC, names("")], False),
    ],
)
def test_unreadable_times_are_named_and_still_count_against_the_quorum(prefix, messages, blames_prefix):
    history = parse_sync_history("\n".join(f"{prefix}LOG:  {message}" for message in messages), ["pg2"], 1)
    reason = history.find_evidence_of_acknowledged_loss(parse_timestamp(at(59)))
    assert reason
    assert ("log_line_prefix" in reason) == blames_prefix


def test_setting_change_without_a_timestamp_proves_nothing():
    log = f"{at(0)} LOG:  {START}\n{at(1)} LOG:  {SYNC}\nLOG:  {names('')}\nLOG:  {names('pg2')}"
    assert parse_sync_history(log, ["pg2"], 1).explain_unproven_quorum(parse_timestamp(at(59)), parse_timestamp(at(58)))


@pytest.mark.parametrize(
    ("zone", "logged", "utc"),
    [
        ("GMT", "02:30:00.123 GMT", "02:30"),
        ("Europe/Berlin", "02:30:00.123 CEST", "00:30"),
        ("europe/berlin", "02:30:00.123 CET", "01:30"),
        ("Asia/Kolkata", "06:30:00.123 IST", "01:00"),
        ("UTC+3", "02:30:00.123 UTC", "05:30"),
        ("", "06:45:00.123 +0545", "01:00"),
        ("", "02:30:00.123 -03", "05:30"),
    ],
)
def test_log_times_are_converted_to_utc(zone, logged, utc):
    line, expected = f"2026-10-25 {logged} [7] LOG:  x", f"2026-10-25 {utc}:00.123 UTC [7] LOG:  x"
    assert convert_to_utc(line, zone) == expected
    assert convert_to_utc(line, received_at=parse_timestamp(expected) + 2) == expected


def test_ambiguous_zone_abbreviation_is_not_guessed():
    assert parse_timestamp(convert_to_utc("2026-10-25 06:30:00.123 IST")) is None
