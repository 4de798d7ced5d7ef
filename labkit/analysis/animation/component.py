"""The JavaScript component that draws the animated cluster diagram: its bundle, HTML embedding and JSON input.

    const picture = labkitPicture.mount(element, {act})

A click calls `act(verb, argument)`. If that call fails or resolves to a string, the diagram shows the error message.

    picture.add(frames)          the output of `frames_to_json()`, parsed or not; frames that it already has are skipped
    picture.status(kind, words)  "live", "lost" (the connection) or "ended"; `words` is an optional message
    picture.destroy()

The component draws in a shadow root with its own styles, so a page needs no CSS, and its Content Security Policy only
has to allow the script. `mount` has two more options: `fill: true` makes the diagram as tall as the window, and
`lessonHref(link)` maps the lesson link of a playground goal to a URL or null.
"""

import json
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, is_dataclass
from functools import cache
from html import escape
from pathlib import Path

from labkit._internal.lsn import format_lsn
from labkit.analysis.animation import captions
from labkit.analysis.animation.frame import Frame, ServerView

_HERE = Path(__file__).parent
_JS_FILES = (
    "dom",
    "frame_buffer",
    "cards",
    "panels",
    "links",
    "cluster_layout",
    "time_slider",
    "input_handling",
    "host_page",
    "player",
    "mount",
)


@cache
def build_animation_script() -> str:
    """Return JavaScript that defines `labkitPicture` and starts the replays that precede it in the page.

    The script is safe to run twice, and inside a module.
    """
    style = _read_minified(_HERE / "picture.css")
    parts = "".join(_read_minified(_HERE / "js" / f"{name}.js") for name in _JS_FILES)
    return f'(() => {{\n"use strict";\nconst STYLE = {json.dumps(style)};\n{parts}}})();\n'


def _read_minified(file: Path) -> str:
    """Read a JavaScript or CSS file and strip its indentation and comment lines, to keep every report small."""
    lines = (line.strip() for line in file.read_text(encoding="utf-8").splitlines())
    return "".join(f"{line}\n" for line in lines if line and not re.fullmatch(r"//.*|/\*.*\*/", line))


@dataclass(frozen=True, slots=True)
class ReplayClip:
    """The frames of one replay. A single frame is shown as a still, without the time slider."""

    label: str
    frames: Sequence[Frame]
    start_s: float | None = None
    """The time of the frame that is shown initially, and on a printed page. The default is the first frame."""
    note: str = ""
    """The text below the time slider, which explains how the numbers were obtained."""


def render_replay_html(clips: Sequence[ReplayClip], *, with_script: bool = True) -> str:
    """Return self-contained HTML for a replay. With several clips, the reader gets buttons to choose one.

    For a page with a Content Security Policy, pass `with_script=False`. That page must include the script from
    `build_animation_script()` once, below all its replays.
    """
    if not clips or not all(clip.frames for clip in clips):
        raise ValueError("a replay needs at least one clip, and each clip at least one frame")
    return (
        f"<div data-labkit-replay><p>The replay needs JavaScript.</p>{''.join(map(_render_json_script, clips))}</div>"
        + (f"<script>{build_animation_script()}</script>" if with_script else "")
    )


def build_replay_cell_output(clips: Sequence[ReplayClip]) -> dict[str, str]:
    """Return a replay as a notebook's JavaScript output, by MIME type.

    An HTML sanitizer removes a JavaScript output cleanly, but would display a script inside an HTML output as text.
    """
    markup = json.dumps(render_replay_html(clips)).replace("<", "\\u003c")
    code = f"element.append(document.createRange().createContextualFragment({markup}));"
    return {"application/javascript": code, "text/plain": ""}


def _render_json_script(clip: ReplayClip) -> str:
    start_s = clip.frames[0].time_s if clip.start_s is None else clip.start_s
    return (
        f'<script type="application/json" data-label="{escape(clip.label)}" data-note="{escape(clip.note)}"'
        f' data-start-s="{start_s:.3f}">{frames_to_json(clip.frames)}</script>'
    )


def frames_to_json(frames: Iterable[Frame]) -> str:
    """Serialise frames for the component's `add()`, as one line of ASCII that is safe inside a script element.

    Consecutive frames are mostly equal, so each frame after the first is encoded as a difference from the previous one.
    """
    diffs: list[object] = []
    previous: object = None
    for frame in frames:
        current = _encode_frame(frame)
        diffs.append(_diff(previous, current))
        previous = current
    return json.dumps(diffs, separators=(",", ":")).replace("<", "\\u003c")


def _encode_frame(frame: Frame) -> dict[str, object]:
    losses = [server.price.rows for server in frame.servers if server.price]
    return _encode_dataclass(frame) | {
        "servers": [_encode_server(server, frame) for server in frame.servers],
        "at_risk": min(losses, default=0) if frame.at_risk is None else frame.at_risk,
    }


def _encode_server(server: ServerView, frame: Frame) -> dict[str, object]:
    # A JavaScript number cannot hold every 64-bit LSN exactly, so the LSN is sent as text. JavaScript cannot subtract
    # these strings, so the replay lag in bytes is computed here.
    has_lsns = server.wal_lsn is not None and server.replayed_lsn is not None
    return _encode_dataclass(server) | {
        "wal_lsn": None if server.wal_lsn is None else format_lsn(server.wal_lsn),
        "replayed_lsn": None,
        "unreplayed_bytes": max(0, (server.wal_lsn or 0) - (server.replayed_lsn or 0)) if has_lsns else None,
        "caption": server.caption or captions.describe_role_and_state(server, frame),
        "holds": _encode_value(server.holds or captions.describe_rows(server, frame)),
        "forecast": _encode_value(captions.describe_promotion_loss(server, frame.noun)),
    }


def _encode_dataclass(record: object) -> dict[str, object]:
    assert is_dataclass(record)
    return {field.name: _encode_value(getattr(record, field.name)) for field in fields(record)}


def _encode_value(value: object) -> object:
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        return round(value, 3) if math.isfinite(value) else None
    if isinstance(value, tuple | list):
        return [_encode_value(item) for item in value]
    return _encode_dataclass(value)


def _diff(old: object, new: object) -> object:
    """Return only the changed entries of a dict or list, recursively: [1, 2] and [1, 3] give {"1": 3}.

    For any other value, or a list whose length changed, return `new` itself.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        return {key: _diff(old[key], item) for key, item in new.items() if item != old[key]}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return {str(index): _diff(old[index], item) for index, item in enumerate(new) if item != old[index]}
    return new
