"""Removes the wrappers that log collectors add to PostgreSQL's log: JSON, syslog headers and container prefixes.

Messages that a collector has split into lines and interleaved with other output are reassembled.

JSON records may be one per line, indented, or in an array of any size.
"""

import contextlib
import itertools
import json
import re
import sqlite3
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

SEVERITIES: Final = "LOG|ERROR|FATAL|PANIC|WARNING|NOTICE|INFO|DEBUG"
MESSAGE_FIELD_LABELS: Final = "DETAIL|HINT|QUERY|CONTEXT|LOCATION|STATEMENT"
_MESSAGE_START: Final = re.compile(rf"(?!\t).{{0,1000}}?(?<![A-Z])(?:{SEVERITIES}): ")
_LABEL: Final = re.compile(rf"(?<![A-Z])(?:{SEVERITIES}|{MESSAGE_FIELD_LABELS}): ")
_FIRST_WORD: Final = re.compile(r"\s?\S*")
_SYSLOG_LIMIT: Final = 900 - 3
"""The length in bytes at which PostgreSQL splits a syslog message: PG_SYSLOG_LIMIT, less a partial UTF-8 character."""
_MAX_PENDING_MESSAGES: Final = 2000
_GAP: Final = "(a fragment is missing)\n"
"""The marker for a missing syslog chunk. It is not a valid log line, so the preceding entry counts as incomplete."""

DAMAGED: Final = "damaged"
NOT_POSTGRESQL_FORMAT: Final = "not in PostgreSQL's log format"
CSVLOG_LINE_START: Final = re.compile(r'"?\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+ [^ ,]+,(?:[^,]*,){2}"?\d*"?,')
_PEEK_ITEMS: Final = 1000
_MAX_WRAPPERS: Final = 4
_JSON_LINE: Final = re.compile(r'\{\s*"')
_JSON_DOCUMENT: Final = re.compile(r'(?:[`#/$].*\n)*\s*(?:\[\s*\{|\{\s*\n| \{)\s*"')
"""Matches the start of a JSON array or indented object, possibly after a comment, a code fence or a shell prompt."""
_COLOUR: Final = re.compile(r"\x1b\[[\d;]*m")
_TEXT_KEYS: Final = ("log", "textPayload", "MESSAGE", "message")
_CLOUD_SQL_PREFIX: Final = re.compile(r"(?:\S+ \S+ \S+ )?\[\d+\]: \[\d+-1\] ")
_SYSLOG: Final = re.compile(
    r"""(?:(?:\d+\ )?<\d+>1\ \S+\ (?P<host5424>\S+\ \S+)\ (?P<pid5424>\S+)\ \S+\ (?:-\ |(?:\[[^\]"]+"[^\]]*\])+\ )?
        | (?:<\d+>)?(?:(?:[A-Z][a-z]{2}\ +\d\d?|\d{4}-\d\d-\d\d)[\ T][\d:.,+Z-]+\ )?
          (?P<host>(?:[\w.-]+\ ){0,2}[\w./-]+)\[(?P<pid>[\w.-]+)\]:\ )
      (?:\ ?(?:\[[A-Z][\w-]*\]\ )?\[(?:(?P<sequence>\d+)-)?(?P<chunk>\d{1,9})\](?:\ |$))?""",
    re.VERBOSE,
)
"""Matches a syslog header in the format of RFC 5424, RFC 3164 or `heroku logs`.

The header may be followed by Heroku's database tag (`[BLUE]`) and PostgreSQL's message and chunk numbers (`[5-1]`).
"""
_ESCAPE: Final = re.compile(
    rf"#012(?=#011|\t|$|[^#]{{0,1000}}?(?:{MESSAGE_FIELD_LABELS}):  )|#015(?=#012|$)|(?<!['\"])#011",
)
"""Matches rsyslog's escapes for newline (#012), carriage return (#015) and tab (#011), but not a value like '#012345'.

rsyslog does not escape `#` itself, so only the context tells the two apart.
"""
_TIME: Final = r"\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[-+][\d:]+)"
_CONTAINER: Final = re.compile(
    rf"""{_TIME}\ (?P<stream>stdout|stderr)\ (?P<tag>[PF])(?:\ |$)
      | (?P<name>[A-Za-z][\w.-]*\ +\||\[pod/\S+\])(?:\ |$)(?:{_TIME}\ )?
      | {_TIME}\ (?=\t|\{{"|\d{{4}}-\d\d-\d\d\ )""",
    re.VERBOSE,
)
"""The prefixes of Kubernetes' CRI files, `docker compose logs`, `kubectl logs --prefix` and `--timestamps`."""

JsonLogRecord = dict[str, Any]

MAX_LINE_CHARS: Final = 2**24
_BUFFER_CHARS: Final = 2**16
_SEPARATORS: Final = re.compile(r"[\s,\[\]]*")
_NEXT_RECORD: Final = re.compile(r"[\n,][ \t]*(?=\{)")
_LINE_NUMBER: Final = re.compile(r"\[\d+\]: \[(\d{1,18})-1\]")
_DECODER: Final = json.JSONDecoder()


def parse_json_line(line: str) -> JsonLogRecord | None:
    """Return the record on a line, or None if the line is damaged."""
    try:
        record = json.loads(line)
    except ValueError, RecursionError:
        return None
    return record if isinstance(record, dict) else None


def parse_json_document(lines: Iterator[str]) -> Iterator[JsonLogRecord | None]:
    """Yield the records of an array or of a series of indented objects, and None for each damaged record."""
    text, offset = "", 0
    while True:
        offset = between.end() if (between := _SEPARATORS.match(text, offset)) else offset
        try:
            record, offset = _DECODER.raw_decode(text, offset)
        except (ValueError, RecursionError) as error:
            # If the error is on the buffer's last line, the record may just be incomplete, so read more. An error on an
            # earlier line is real, because a JSON token cannot span lines.
            may_continue = text.find("\n", getattr(error, "pos", offset)) < 0 and len(text) - offset < MAX_LINE_CHARS
            if may_continue and (more := _read_min_characters(lines, max(_BUFFER_CHARS, len(text) - offset))):
                text, offset = text[offset:] + more, 0
                continue
            if offset == len(text):
                return
            record, offset = None, following.end() if (following := _NEXT_RECORD.search(text, offset)) else len(text)
        yield record if isinstance(record, dict) else None


def _read_min_characters(lines: Iterator[str], characters: int) -> str:
    taken = []
    for line in lines:
        taken.append(line)
        if (characters := characters - len(line)) <= 0:
            break
    return "".join(taken)


def sort_records_oldest_first(records: Iterable[JsonLogRecord | None]) -> Iterator[JsonLogRecord | None]:
    """Sort Cloud Logging's records in a temporary file: `gcloud logging read` prints the newest first."""
    with contextlib.closing(sqlite3.connect("")) as spool:
        spool.execute("CREATE TABLE records (time, record)")
        first = last = None
        for record in records:
            if record is None:
                yield None
                continue
            seconds, _, fraction = ascii(record.get("timestamp")).strip("'Z").partition(".")
            number = _LINE_NUMBER.search(str(record.get("textPayload")), 0, 100)
            last = f"{seconds}.{fraction:0<9}", int(number[1]) if number else 0
            first = first or last
            spool.execute("INSERT INTO records VALUES (?, ?)", (last[0], json.dumps(record)))
        ties = "DESC" if first and last and first > last else "ASC"
        for (text,) in spool.execute(f"SELECT record FROM records ORDER BY time, rowid {ties}"):
            yield parse_json_line(text)


class MessageOrigin(NamedTuple):
    """Marks the start of a message, with the host or container that wrote it and the process id, if known."""

    source: str
    pid: str = ""


class LogFragment(NamedTuple):
    """A log line without its collector's prefix.

    PostgreSQL splits a syslog message into chunks, and labels each `[message number-chunk number]`. For the label
    `[5-2]`, `sequence` is "5" and `chunk` is 2. The short label `[2]` sets only `chunk`.
    """

    origin: MessageOrigin
    text: str
    sequence: str = ""
    chunk: int = 0


LogItem = str | MessageOrigin | JsonLogRecord
"""One item of a log: a text line, a marker for the start of a message, or a jsonlog or CloudNativePG record."""


@dataclass
class _PendingMessage:
    origin: MessageOrigin
    is_chunked: bool
    texts: dict[int, str] = field(default_factory=dict)


def peek_text_lines(items: Iterator[LogItem]) -> tuple[list[str], Iterator[LogItem]]:
    """Return the first text lines, for format detection, and an iterator that still yields all items.

    Many lines are read ahead, because a container's log may begin with the output of initdb.
    """
    head, characters = list[LogItem](), 0
    for item in itertools.islice(items, _PEEK_ITEMS):
        head.append(item)
        if (characters := characters + len(item)) > MAX_LINE_CHARS:
            break
    return [item for item in head if isinstance(item, str)], itertools.chain(head, items)


def strip_terminal_formatting(line: str) -> str:
    """Remove ANSI colour codes and no-break spaces from a line that was copied from a terminal or web console.

    Inside quotation marks, these characters may be part of a value. So each kind is removed only if it also occurs
    before the line's first quotation mark, where it can only be formatting.
    """
    if ("\xa0" not in line and "\x1b" not in line) or "LOG:" not in line or line.startswith("\t"):
        return line
    unquoted = re.split("['\"$]", line, maxsplit=1)[0]
    line = _COLOUR.sub("", line) if "\x1b" in unquoted else line
    return line.replace("\xa0", " ") if "\xa0" in unquoted else line


def strip_log_wrappers(items: Iterator[LogItem], skipped: Counter[str]) -> Iterator[LogItem]:
    """Remove the JSON and prefixes that log collectors add. Count the records that hold no log text in `skipped`."""
    for _ in range(_MAX_WRAPPERS):
        head, items = peek_text_lines(items)
        if (fragments := _strip_outermost_wrapper(head, items, skipped)) is None:
            break
        items = reassemble_messages(fragments)
    return items


def _strip_outermost_wrapper(
    head: list[str], items: Iterator[LogItem], skipped: Counter[str]
) -> Iterator[LogFragment | JsonLogRecord] | None:
    if _JSON_DOCUMENT.match("".join(line[:100] for line in head)):
        records = parse_json_document(item for item in items if isinstance(item, str))
        return _unwrap_json(records, head, skipped)
    for line in head:
        if CSVLOG_LINE_START.match(line):
            break
        if _JSON_LINE.match(line):
            return _unwrap_json(_parse_json_lines(items), head, skipped)
        if _SYSLOG.match(line):
            return _unwrap_syslog(items)
        if _CONTAINER.match(line):
            return _join_partial_lines(_unwrap_containers(items))
    return None


def _parse_json_lines(items: Iterable[LogItem]) -> Iterator[JsonLogRecord | None]:
    """Parse each line as JSON. Text between the records, such as the server's early start-up output, is kept."""
    source = ""
    for item in items:
        if isinstance(item, MessageOrigin):
            source = item.source
        elif isinstance(item, dict):
            yield item
        elif item.startswith("{"):
            yield parse_json_line(item)
        else:
            yield {"log": item, "stream": source}


def _unwrap_json(
    records: Iterable[JsonLogRecord | None], head: list[str], skipped: Counter[str]
) -> Iterator[LogFragment | JsonLogRecord]:
    if any('"textPayload"' in line or '"jsonPayload"' in line for line in head):
        records = sort_records_oldest_first(records)
    # Docker ends the text of each complete line with a newline, so a missing newline marks a partial line. But some
    # collectors strip all these newlines, so check whether this log has any.
    keeps_newlines = any('\\n"' in line for line in head)
    return _join_partial_lines(_extract_payloads(records, skipped, keeps_newlines=keeps_newlines))


def _extract_payloads(
    records: Iterable[JsonLogRecord | None], skipped: Counter[str], *, keeps_newlines: bool
) -> Iterator[LogFragment | JsonLogRecord]:
    for record in records:
        if record is None:
            skipped[DAMAGED] += 1
            continue
        origin = MessageOrigin(json.dumps([record[key] for key in ("stream", "logName", "resource") if key in record]))
        for key in ("jsonPayload", "record"):
            record = inner if isinstance(inner := record.get(key), dict) else record
        key = next((key for key in _TEXT_KEYS if isinstance(record.get(key), str)), "")
        if "error_severity" in record:
            yield record
        elif not key:
            skipped[NOT_POSTGRESQL_FORMAT] += 1
        elif key == "log" and (keeps_newlines or record[key].endswith("\n")):
            is_terminal = record.get("stream") == "stdout"
            yield LogFragment(origin, record[key].replace("\r\n", "\n") if is_terminal else record[key])
        else:  # The record holds a whole message. Restore the leading tab of its continuation lines if it is missing.
            first, *rest = strip_terminal_formatting(record[key]).removesuffix("\n").split("\n")
            rest = [line if line.startswith("\t") or _CLOUD_SQL_PREFIX.match(line) else f"\t{line}" for line in rest]
            yield LogFragment(origin, "\n".join([first, *rest, ""]))


def _join_partial_lines(fragments: Iterable[LogFragment | JsonLogRecord]) -> Iterator[LogFragment | JsonLogRecord]:
    """Rejoin long lines, which container runtimes split into 16 KiB fragments. Only the last has a newline."""
    partial: dict[MessageOrigin, list[str]] = {}
    for fragment in fragments:
        if isinstance(fragment, dict):
            yield fragment
            continue
        partial.setdefault(fragment.origin, []).append(fragment.text)
        if fragment.text.endswith("\n"):
            yield LogFragment(fragment.origin, "".join(partial.pop(fragment.origin)))
    yield from (LogFragment(origin, "".join(texts)) for origin, texts in partial.items())


def _unwrap_containers(items: Iterable[LogItem]) -> Iterator[LogFragment | JsonLogRecord]:
    origin = MessageOrigin("")
    for item in items:
        if isinstance(item, dict):
            yield item
        elif isinstance(item, MessageOrigin):
            origin = item
        elif prefix := _CONTAINER.match(item):
            origin, text = MessageOrigin(prefix["stream"] or prefix["name"] or ""), item[prefix.end() :]
            yield LogFragment(origin, text.removesuffix("\n") if prefix["tag"] == "P" else text)
        else:
            yield LogFragment(origin, item)


def _unwrap_syslog(items: Iterable[LogItem]) -> Iterator[LogFragment | JsonLogRecord]:
    last = LogFragment(MessageOrigin(""), "")
    for item in items:
        if isinstance(item, dict):
            yield item
        elif isinstance(item, MessageOrigin):
            last = LogFragment(item, "")
        elif header := _SYSLOG.match(item):
            origin = MessageOrigin(header["host"] or header["host5424"], header["pid"] or header["pid5424"])
            text = _ESCAPE.sub(lambda escape: chr(int(escape[0][1:], 8)), item[header.end() :])
            yield (last := LogFragment(origin, text, header["sequence"] or "", int(header["chunk"] or 0)))
        else:  # a line without a header continues the previous line
            yield last._replace(text=re.sub(r"^ +\t", "\t", item), chunk=0)


def reassemble_messages(fragments: Iterable[LogFragment | JsonLogRecord]) -> Iterator[LogItem]:
    """Join log fragments into whole messages. Yield the origin and lines of each, ordered by first fragment."""
    pending: OrderedDict[int, _PendingMessage] = OrderedDict()
    keys: dict[int, tuple[MessageOrigin, str]] = {}
    latest: dict[tuple[MessageOrigin, str], _PendingMessage] = {}
    for number, fragment in enumerate(fragments):
        if isinstance(fragment, dict):
            yield fragment
            continue
        origin, text, sequence, chunk = fragment
        key, is_numbered = (origin, sequence), bool(sequence and chunk)
        message = latest.get(key)
        if message is None or (chunk in message.texts if is_numbered else _MESSAGE_START.match(text)):
            message = latest[key] = pending[number] = _PendingMessage(origin, is_chunked=bool(chunk))
            keys[number] = key
        message.texts[chunk if is_numbered else len(message.texts) + 1] = text
        if not chunk and not text.startswith(("\t", "\n")) and not _LABEL.search(text):
            del latest[key]  # this line is not from PostgreSQL, so do not append the following lines to it
        if len(pending) > _MAX_PENDING_MESSAGES:
            oldest, message = pending.popitem(last=False)
            if latest.get(key := keys.pop(oldest)) is message:
                del latest[key]
            yield from _join_chunks(message)
    for message in pending.values():
        yield from _join_chunks(message)


def _join_chunks(message: _PendingMessage) -> Iterator[LogItem]:
    yield message.origin
    parts: list[str] = []
    for expected, (chunk, text) in enumerate(sorted(message.texts.items()), 1):
        if chunk != expected:
            parts.append(_GAP)
            break
        if message.is_chunked and parts and not text.startswith("\t") and not _is_message_field(text, message.texts[1]):
            if _was_split_by_syslog(message.texts[chunk - 1], text):
                parts[-1] = parts[-1].removesuffix("\n")
            elif text.startswith((" ", "\n")):  # a continuation line, whose leading tab the collector has altered
                text = f"\t{text}"
        parts.append(text)
    yield from re.findall(r".*\n|.+", "".join(parts))


def _is_message_field(text: str, first: str) -> bool:
    """Return whether the syslog chunk `text` starts a field such as DETAIL. `first` is its message's first chunk.

    A field has the same log_line_prefix as its message. The comparison ignores digits, because the timestamps may
    differ.
    """
    prefixes = [re.sub(r"\d+", "", line[: label.start()]) for line in (text, first) if (label := _LABEL.search(line))]
    return len(prefixes) == 2 and prefixes[0] == prefixes[1]


def _was_split_by_syslog(previous: str, text: str) -> bool:
    """Return whether `text` continues the line in `previous`, which PostgreSQL split at syslog's length limit."""
    word = match[0] if (match := _FIRST_WORD.match(text)) else ""
    return len((previous + word).encode(errors="replace")) > _SYSLOG_LIMIT
