"""The entries of a PostgreSQL log in stderr format, under any log_line_prefix and lc_messages."""

import datetime as dt
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from labkit._internal.log_translations import ENGLISH_LABELS, RECEIVED_REPLICATION_COMMAND
from labkit._internal.secret_masking import redact_passwords

LEVELS = ("LOG", "ERROR", "FATAL", "PANIC", "WARNING", "NOTICE", "INFO", "DEBUG")
_FIELDS = ("DETAIL", "HINT", "QUERY", "CONTEXT", "LOCATION", "STATEMENT", "BACKTRACE")
_LABEL = re.compile(rf"({'|'.join(LEVELS + _FIELDS)}):  ")
# The translations of the fields differ in the spaces around the colon.
_TRANSLATED_LABEL = re.compile(rf"(?<![^\W\d])({'|'.join(ENGLISH_LABELS)}) ?: {{0,2}}")
_UNKNOWN_LABEL = re.compile(r"(?<!\S)([^\s:]+) ?:  ")
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d+)?)|(?<![\d.])(\d{10}\.\d{3})(?!\d)")  # %m or %t; %n
# The messages of log_replication_commands. With log_error_verbosity = verbose, the SQLSTATE precedes them.
_ROUTINE = re.compile(
    rf"(00000: )?({'|'.join(RECEIVED_REPLICATION_COMMAND)}|(acquired|released) \w+ replication slot )"
)
REPLICATION_COMMAND = re.compile(r"IDENTIFY_SYSTEM|\w+_REPLICATION|BASE_BACKUP|TIMELINE_HISTORY|SHOW ")


@dataclass
class LogEntry:
    """One message of a log, with its DETAIL, STATEMENT and similar fields and its continuation lines.

    `level` is the severity in English, and `logged_level` in the log's language. Both are empty for a line without a
    severity, such as the output of an archive_command.
    """

    line_number: int
    prefix: str
    level: str
    raw_lines: list[str]
    message_lines: list[str]
    logged_level: str = ""

    @property
    def message(self) -> str:
        """The entry's text without line prefixes and passwords."""
        return redact_passwords("\n".join(self.message_lines))

    def parse_time(self) -> dt.datetime | None:
        """Return the time in the prefix, without a zone: in log_timezone, or in UTC for %n. None if there is none."""
        match = _TIME.search(self.prefix)
        if match and match[2]:
            return dt.datetime.fromtimestamp(float(match[2]), dt.UTC).replace(tzinfo=None)
        try:
            return dt.datetime.fromisoformat(match[1]) if match else None
        except ValueError:  # an application_name that resembles a time
            return None


def parse_entries(lines: Iterable[str]) -> Iterator[LogEntry]:
    """Yield the entries of a log, except routine replication commands. A command that failed is kept."""
    for entry in _group_lines(lines):
        # The tail of a log may begin with the STATEMENT line of a command.
        routine = {"LOG": _ROUTINE, "DEBUG": _ROUTINE, "STATEMENT": REPLICATION_COMMAND}.get(entry.level)
        if not (routine and routine.match(entry.message_lines[0])):
            yield entry


def find_label(line: str) -> re.Match[str] | None:
    """Find the severity or field name that follows the line's prefix. The message may quote another one."""
    english = _LABEL.search(line)
    if english and line.find(":  ") == english.end(1):
        return english
    if label := _TRANSLATED_LABEL.search(line, 0, english.start() if english else len(line)) or english:
        return label
    # In an unknown language, or an encoding other than UTF-8, only the punctuation after the time is recognizable.
    time = _TIME.search(line)
    return _UNKNOWN_LABEL.search(line, time.end()) if time else None


def _group_lines(lines: Iterable[str]) -> Iterator[LogEntry]:
    entry = None
    for number, line in enumerate(lines):
        is_continuation = line.startswith("\t")
        label = None if is_continuation else find_label(line)
        if entry and (is_continuation or (label and ENGLISH_LABELS.get(label[1], label[1]) in _FIELDS)):
            entry.raw_lines.append(line)
            entry.message_lines.append(line[label.start() if label else 1 :])
            continue
        if entry:
            yield entry
        prefix, level, message = (line[: label.start()], label[1], line[label.end() :]) if label else ("", "", line)
        entry = LogEntry(number, prefix, ENGLISH_LABELS.get(level, level), [line], [message], level)
    if entry:
        yield entry


def clean_log_text(text: str) -> str:
    """Return a log's text without routine replication commands and without passwords."""
    return "\n".join(redact_passwords("\n".join(entry.raw_lines)) for entry in parse_entries(text.split("\n")))
