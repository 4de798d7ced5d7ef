"""The component that draws frames, for a page, a widget or a report.

    const picture = labkitPicture.mount(element, {act})

`act(verb, argument)` is called on a click. If it gives a promise of a string, or fails, that is shown as a refusal.

    picture.add(frames)          what `to_json()` gave, parsed or not; frames that it has already are skipped
    picture.status(kind, words)  "live", "lost" (the connection) or "ended"; the words are optional
    picture.destroy()

It draws in a shadow root and brings its style with it: a page needs no CSS, and its policy need allow only the script.
With `fill: true` it takes the height of the window. `lessonHref(link)` may turn a quest's link into an address or null.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from html import escape
from pathlib import Path

from labkit.analysis.animation.frame import Frame
from labkit.analysis.animation.packing import to_json

_HERE = Path(__file__).parent
_PARTS = ("dom", "film", "cards", "panels", "wires", "scene", "strip", "hands", "surroundings", "picture", "mount")


@cache
def script() -> str:
    """JavaScript that sets `labkitPicture` and starts the replays above it. It may run twice, and in a module."""
    style = _bare(_HERE / "picture.css")
    parts = "".join(_bare(_HERE / "js" / f"{name}.js") for name in _PARTS)
    return f'(() => {{\n"use strict";\nconst STYLE = {json.dumps(style)};\n{parts}}})();\n'


def _bare(file: Path) -> str:
    """Without indentation and lines of comment, since every report carries it."""
    lines = (line.strip() for line in file.read_text(encoding="utf-8").splitlines())
    return "".join(f"{line}\n" for line in lines if line and not re.fullmatch(r"//.*|/\*.*\*/", line))


@dataclass(frozen=True, slots=True)
class Reel:
    """The frames of one replay. A single frame is a still, without the strip of time."""

    label: str
    frames: Sequence[Frame]
    start_s: float | None = None
    """The moment at which it opens, and which paper shows. Without it, the first."""
    note: str = ""
    """Below the strip: how the figures are known."""


def replay_html(reels: Sequence[Reel], *, with_script: bool = True) -> str:
    """A replay that needs no network; of several reels the reader chooses one.

    A page with a policy for scripts leaves the script out, and has `script()` once, below all its replays.
    """
    if not reels or not all(reel.frames for reel in reels):
        raise ValueError("a replay needs at least one reel, and each reel at least one frame")
    return (
        f"<div data-labkit-replay><p>The replay needs JavaScript.</p>{''.join(map(_stored, reels))}</div>"
        + f"<script>{script()}</script>" * with_script
    )


def replay_output(reels: Sequence[Reel]) -> dict[str, str]:
    """Return a replay as a notebook's JavaScript output, by MIME type.

    A sanitizer drops such an output, whereas it would show a script inside HTML as text.
    """
    markup = json.dumps(replay_html(reels)).replace("<", "\\u003c")
    code = f"element.append(document.createRange().createContextualFragment({markup}));"
    return {"application/javascript": code, "text/plain": ""}


def _stored(reel: Reel) -> str:
    start_s = reel.frames[0].time_s if reel.start_s is None else reel.start_s
    return (
        f'<script type="application/json" data-label="{escape(reel.label)}" data-note="{escape(reel.note)}"'
        f' data-start-s="{start_s:.3f}">{to_json(reel.frames)}</script>'
    )
