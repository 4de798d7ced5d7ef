"""The page of a report: the answer, the main metrics over time, then the notebook's sections, folded."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from markupsafe import Markup

from labkit.analysis import animation
from labkit.analysis.answers import html
from labkit.analysis.charts import Chart, style
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.panels import CHOICE
from labkit.analysis.replay import Replay
from labkit.analysis.report.downloads import Download
from labkit.analysis.report.executed import Document
from labkit.analysis.report.sections import INTRODUCTION, REPLAYED, Section, sections
from labkit.analysis.thresholds.results import Decisions
from labkit.results.schema.answer import Answer

_HERE = Path(__file__).parent
_REPEATS_THE_ANSWER = "What we learned"
_OVER_TIME, _NOTES, _DATA = "All metrics over time", "Notes and doubts", "Raw data (CSV)"
_METHOD = (INTRODUCTION, "The run", "What you need", "Parameters", "Where this was measured", "Terms")
_FIXED = ("made", "replay", "over-time", "details", "method")  # ids of the page's own parts


@dataclass(frozen=True)
class Front:
    """What a page shows besides its notebook.

    `facts` make its first line. `replay` and `over_time` are shown without a click; `every_metric` is drawn for a
    section of its own unless the notebook has such a chart. `home` is a page that lists this one.
    """

    answer: Answer | None = None
    picture: Chart | None = None
    facts: Sequence[str] = ()
    command: str = ""
    over_time: Chart | None = None
    every_metric: Callable[[], Chart] | None = None
    downloads: Sequence[Download] = ()
    footer: str = ""
    home: str = ""
    replay: Replay | None = None
    judged: Decisions | None = None


def page(notebook: Document, front: Front) -> str:
    """One file. Its policy lets the browser run our scripts alone, and request nothing."""
    title, found = sections(notebook, without=_REPEATS_THE_ANSWER if front.answer else "")
    results = [each for each in found if each.heading not in _METHOD]
    if front.every_metric and not any(CHOICE in part for each in found for part in each.parts):
        results.append(Section(_OVER_TIME, [tag("div.lk", front.every_metric().html())]))
    results += [each for each in (_notes(front.answer), _data(front.downloads)) if each.parts]
    method = sorted((each for each in found if each.heading in _METHOD), key=lambda each: _METHOD.index(each.heading))
    names = _names([*results, *method])
    anchors = {each.heading: name for each, name in zip([*results, *method], names, strict=True)}
    folded = [_folded(each, name) for each, name in zip([*results, *method], names, strict=True)]
    links = [("Replay", "replay")] * bool(front.replay) + [("Over time", "over-time")] * bool(front.over_time)
    links += [*((each.heading, anchors[each.heading]) for each in results), *[("Method", "method")] * bool(method)]
    title = front.answer.question if front.answer else title or "labkit"
    main = tag(
        "main",
        _facts(front),
        _thresholds(front.judged),
        html.html(front.answer, front.picture, lambda section: anchors.get(section, ""))
        if front.answer
        else tag("h1", title),
        tag("div.onward", tag("nav", [tag("a", words, href=f"#{name}") for words, name in links]), _command(front)),
        _replay(front.replay),
        tag("section", _group("Over time", "over-time"), tag("div.lk", front.over_time.html()))
        if front.over_time
        else "",
        tag("section", _group("Details", "details"), folded[: len(results)]) if results else "",
        tag("section", _group("Set-up and method", "method"), folded[len(results) :]) if method else "",
    )
    return _document(title, main + tag("footer", front.footer))


def _document(title: str, body: Markup) -> str:
    css, script = ((_HERE / name).read_text(encoding="utf-8") for name in ("page.css", "page.js"))
    scripts = [script, *([animation.script()] if REPLAYED in body else [])]
    digests = (base64.b64encode(hashlib.sha256(each.encode()).digest()).decode() for each in scripts)
    allowed = " ".join(f"'sha256-{digest}'" for digest in digests)
    policy = f"default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src {allowed}"
    return f"""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}; form-action 'none'; base-uri 'none'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
{tag("title", title)}
<style>{css}{style()}</style>
</head>
<body>
{body}
{"".join(f"<script>{each}</script>" for each in scripts)}
</body>
</html>
"""


def _thresholds(judged: Decisions | None) -> Markup:
    """Above the answer: whoever comes from CI asks first what failed. Unfolded unless all held."""
    if judged is None:
        return Markup()
    tones = {"broken": "red", "cannot tell": "yellow", "held": "green"}
    rows = [
        tag(
            "li",
            tag("b", row.verdict, data_tone=tones[row.verdict]),
            tag("code", row.threshold.text),
            tag("strong", html.unbroken(row.measured)),
            tag("span", " · ".join(filter(None, (row.subject, row.remark)))),
        )
        for row in judged.worst_first
    ]
    tone = tones[judged.worst_first[0].verdict] if judged.passed else "red"
    parts = tag("summary", f"Thresholds. {judged.heading}"), tag("ul", rows), tag("p", " ".join(judged.notes))
    return tag("div.lk", tag("details.thresholds", parts, data_tone=tone, open=None if tone == "green" else "open"))


def _replay(replay: Replay | None) -> Markup:
    if not replay:
        return Markup()
    heading = _group("Replay: what would be lost if a copy took over now?", "replay")
    return tag("section.replay", heading, Markup(replay.html(with_script=False)))


def _names(every: Sequence[Section]) -> list[str]:
    """An id for each section, made of its heading."""
    taken = list(_FIXED)
    for section in every:
        name = plain = re.sub(r"[^\w-]+", "-", section.heading.lower()).strip("-") or "section"
        while name in taken:
            name = f"{plain}-{len(taken)}"
            plain = name
        taken.append(name)
    return taken[len(_FIXED) :]


def _link(name: str, heading: str) -> Markup:
    return tag("a.here", "#", href=f"#{name}", aria_label=f"Link to {heading}")


def _group(heading: str, name: str) -> Markup:
    return tag("h2", heading, _link(name, heading), id=name)


def _folded(section: Section, name: str) -> Markup:
    """The id is on what is hidden: a browser then unfolds the section for a link to it, also without a script."""
    heading = tag("h3", html.with_code(section.heading), _link(name, section.heading))
    return tag("details.section", tag("summary", heading), tag("div", section.parts, id=name))


def _facts(front: Front) -> Markup:
    facts = [*front.facts, *([front.answer.setup] if front.answer and front.answer.setup else [])]
    home = tag("a.home", "← all runs", href=front.home) if front.home else ""
    return tag("p.facts", home, tag("b", facts[:1]), [f" · {html.unbroken(fact)}" for fact in facts[1:]])


def _command(front: Front) -> Markup:
    return tag("p.command", tag("code", front.command, tabindex=0), id="made") if front.command else Markup()


def _notes(answer: Answer | None) -> Section:
    """What the first screen has no room for."""
    said = [*(f"{doubt.phrase}." for doubt in answer.doubts[1:]), *answer.notes] if answer else []
    return Section(_NOTES, [tag("ul", [tag("li", html.with_code(each)) for each in said])] if said else [])


def _data(downloads: Sequence[Download]) -> Section:
    files = [
        tag("li", tag("a", each.name, href=each.address, download=each.name), f": {each.rows}") for each in downloads
    ]
    more = "These files are part of this page. Everything else that was recorded is in the run's directory."
    return Section(_DATA, [tag("ul", files), tag("p", more)] if files else [])
