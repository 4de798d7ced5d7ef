"""Frames as JSON. Most of a frame is as it was in the one before, so only the first of a list is whole."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from dataclasses import fields, is_dataclass

from labkit._internal.lsn import lsn_text
from labkit.analysis.animation import words
from labkit.analysis.animation.frame import Frame, ServerView


def to_json(frames: Iterable[Frame]) -> str:
    """What the component's `add()` takes: one line of ASCII, which may stand in a script element."""
    packed: list[object] = []
    before: object = None
    for frame in frames:
        whole = _whole(frame)
        packed.append(_changes(before, whole))
        before = whole
    return json.dumps(packed, separators=(",", ":")).replace("<", "\\u003c")


def _whole(frame: Frame) -> dict[str, object]:
    prices = [each.price.rows for each in frame.servers if each.price]
    return _record(frame) | {
        "servers": [_server(each, frame) for each in frame.servers],
        "at_risk": min(prices, default=0) if frame.at_risk is None else frame.at_risk,
    }


def _server(server: ServerView, frame: Frame) -> dict[str, object]:
    # JavaScript's numbers cannot hold every LSN.
    known = server.wal_lsn is not None and server.replayed_lsn is not None
    return _record(server) | {
        "wal_lsn": None if server.wal_lsn is None else lsn_text(server.wal_lsn),
        "replayed_lsn": None,
        "unreplayed_bytes": max(0, (server.wal_lsn or 0) - (server.replayed_lsn or 0)) if known else None,
        "caption": server.caption or words.caption(server, frame),
        "holds": _plain(server.holds or words.holdings(server, frame)),
        "forecast": _plain(words.forecast(server, frame.noun)),
    }


def _record(record: object) -> dict[str, object]:
    assert is_dataclass(record)
    return {field.name: _plain(getattr(record, field.name)) for field in fields(record)}


def _plain(value: object) -> object:
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        return round(value, 3) if math.isfinite(value) else None
    if isinstance(value, tuple | list):
        return [_plain(each) for each in value]
    return _record(value)


def _changes(old: object, new: object) -> object:
    """An object of what differs, by key or by index, if both have the same shape; else the new value."""
    if isinstance(old, dict) and isinstance(new, dict):
        return {key: _changes(old[key], each) for key, each in new.items() if each != old[key]}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return {str(at): _changes(old[at], each) for at, each in enumerate(new) if each != old[at]}
    return new
