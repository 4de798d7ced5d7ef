"""Server logs under another lc_messages."""

import datetime as dt
import gettext
from pathlib import Path

from labkit._internal.log_entries import parse_entries
from labkit.analysis.frames.observed_facts import _KILLED_PROCESS, _NO_CONNECTION_SLOT

PREFIX, TIME = "2025-03-01 12:00:01.250 MSK [71] ", dt.datetime.fromisoformat("2025-03-01 12:00:01.250")


def test_russian_entry_keeps_its_time_level_and_fields():
    lines = [
        "СООБЩЕНИЕ:  получена команда репликации: IDENTIFY_SYSTEM",
        "ОПЕРАТОР:  IDENTIFY_SYSTEM",
        "ВАЖНО:  не удалось получить данные из потока WAL: ERROR:  gone",
        "ПОЛОЖЕНИЕ: libpqrcv_receive, libpqwalreceiver.c:800",
    ]
    (entry,) = parse_entries(PREFIX + line for line in lines)
    assert (entry.parse_time(), entry.level, entry.message_lines[1:]) == (TIME, "FATAL", lines[3:])


def test_entry_in_another_encoding_keeps_its_time():
    (entry,) = parse_entries([f"{PREFIX}ОШИБКА:  деление на ноль".encode("cp1251").decode(errors="replace")])
    assert entry.parse_time() == TIME


def test_every_installed_translation_is_parsed():
    fields = [f"{name}:  " for name in ("DETAIL", "HINT", "QUERY", "CONTEXT", "STATEMENT", "BACKTRACE")]
    for language in ["en", *(file.parts[-3] for file in Path("/usr/share/locale").glob("*/*/postgres-15.mo"))]:
        translate = gettext.translation("postgres-15", "/usr/share/locale", [language], fallback=True).gettext
        for level in ("LOG", "WARNING", "ERROR", "FATAL", "PANIC"):
            labels = [f"{translate(level)}:  ", *map(translate, fields)]
            entries = parse_entries(f"{PREFIX}{label}text" for label in labels)
            assert [(entry.parse_time(), entry.level) for entry in entries] == [(TIME, level)], language


def test_kills_and_refused_logins_are_recognised_in_every_installed_translation():
    reserved = "remaining connection slots are reserved for non-replication superuser connections"
    for language in ["en", *(file.parts[-3] for file in Path("/usr/share/locale").glob("*/*/postgres-15.mo"))]:
        translate = gettext.translation("postgres-15", "/usr/share/locale", [language], fallback=True).gettext
        killed = translate("%s (PID %d) was terminated by signal %d: %s")
        signals = [number for number in (6, 9, 19, 90) if _KILLED_PROCESS.search(killed % ("server", 9, number, "x"))]
        assert signals == [9], language
        for refusal in ("sorry, too many clients already", reserved):
            assert _NO_CONNECTION_SLOT.search(translate(refusal).partition("\n")[0]), language
        assert not _NO_CONNECTION_SLOT.search(translate('too many connections for role "%s"')), language
