"""Reassembles the messages that a log collector has split into lines and interleaved with other output."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from labkit.loadgen.capture.json_records import Record

SEVERITIES: Final = "LOG|ERROR|FATAL|PANIC|WARNING|NOTICE|INFO|DEBUG"
FIELDS: Final = "DETAIL|HINT|QUERY|CONTEXT|LOCATION|STATEMENT"
_BEGINS: Final = re.compile(rf"(?!\t).{{0,1000}}?(?<![A-Z])(?:{SEVERITIES}): ")
_LABEL: Final = re.compile(rf"(?<![A-Z])(?:{SEVERITIES}|{FIELDS}): ")
_FIRST_WORD: Final = re.compile(r"\s?\S*")
_SYSLOG_LIMIT: Final = 900 - 3
"""PG_SYSLOG_LIMIT in bytes, less the part of a multibyte character that may not fit."""
_MOST_OPEN: Final = 2000
_GAP: Final = "(a fragment is missing)\n"
"""Neither an entry nor a continuation line, so the entry before it counts as incomplete."""


class Origin(NamedTuple):
    """The host or container and, if known, the process that wrote the following lines. Ends the previous message."""

    source: str
    pid: str = ""


class Fragment(NamedTuple):
    """A line without its wrapper. `sequence` and `chunk` are syslog's `[5-2]`; a lone `[2]` is in `chunk`."""

    origin: Origin
    text: str
    sequence: str = ""
    chunk: int = 0


Item = str | Origin | Record
"""A line of text, the start of a message, or a record of jsonlog or CloudNativePG."""


@dataclass
class _Message:
    origin: Origin
    is_chunked: bool
    texts: dict[int, str] = field(default_factory=dict)


def reassemble(fragments: Iterable[Fragment | Record]) -> Iterator[Item]:
    """Yield the origin and the lines of each message, in the order in which the messages began."""
    waiting: OrderedDict[int, _Message] = OrderedDict()
    keys: dict[int, tuple[Origin, str]] = {}
    latest: dict[tuple[Origin, str], _Message] = {}
    for number, fragment in enumerate(fragments):
        if isinstance(fragment, dict):
            yield fragment
            continue
        origin, text, sequence, chunk = fragment
        key, is_numbered = (origin, sequence), bool(sequence and chunk)
        message = latest.get(key)
        if message is None or (chunk in message.texts if is_numbered else _BEGINS.match(text)):
            message = latest[key] = waiting[number] = _Message(origin, is_chunked=bool(chunk))
            keys[number] = key
        message.texts[chunk if is_numbered else len(message.texts) + 1] = text
        if not chunk and not text.startswith(("\t", "\n")) and not _LABEL.search(text):
            del latest[key]  # the output of other programs must not pile up in one message
        if len(waiting) > _MOST_OPEN:
            oldest, message = waiting.popitem(last=False)
            if latest.get(key := keys.pop(oldest)) is message:
                del latest[key]
            yield from _lines(message)
    for message in waiting.values():
        yield from _lines(message)


def _lines(message: _Message) -> Iterator[Item]:
    yield message.origin
    parts: list[str] = []
    for expected, (chunk, text) in enumerate(sorted(message.texts.items()), 1):
        if chunk != expected:
            parts.append(_GAP)
            break
        if message.is_chunked and parts and not text.startswith("\t") and not _is_field(text, message.texts[1]):
            if _was_split(message.texts[chunk - 1], text):
                parts[-1] = parts[-1].removesuffix("\n")
            elif text.startswith((" ", "\n")):  # the collector expanded or trimmed the tab
                text = f"\t{text}"
        parts.append(text)
    yield from re.findall(r".*\n|.+", "".join(parts))


def _is_field(text: str, first: str) -> bool:
    """Return whether a chunk is a line such as DETAIL: it repeats log_line_prefix, in which only numbers change."""
    prefixes = [re.sub(r"\d+", "", line[: label.start()]) for line in (text, first) if (label := _LABEL.search(line))]
    return len(prefixes) == 2 and prefixes[0] == prefixes[1]


def _was_split(previous: str, text: str) -> bool:
    """Return whether write_syslog() ended the previous chunk because the next word exceeded its limit."""
    word = found[0] if (found := _FIRST_WORD.match(text)) else ""
    return len((previous + word).encode(errors="replace")) > _SYSLOG_LIMIT
