"""The HTML page of a report: the summary, the main metrics over time, then the notebook's sections, collapsed."""

import base64
import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from markupsafe import Markup

from labkit.analysis import animation
from labkit.analysis.failover_playback import Replay
from labkit.analysis.html_charts import Chart, read_style_sheet
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.panels import TABS_OPENING_TAG
from labkit.analysis.report.csv_downloads import CsvDownload
from labkit.analysis.report.notebook_json import Document
from labkit.analysis.report.sections import INTRODUCTION_HEADING, REPLAY_HTML_PREFIX, Section, render_sections
from labkit.analysis.summaries import html
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.results.schema.answer import Answer

_HERE = Path(__file__).parent
_CONCLUSION_HEADING = "What we learned"
_OVER_TIME, _NOTES, _DATA = "All metrics over time", "Notes and warnings", "Raw data (CSV)"
_WAITS, _PRIMARY, _LIMITS = "Wait events", "The primary's resources", "What limited throughput"
_BOTTLENECK_HEADING, _BOTTLENECK_ID = "What was the bottleneck?", "what-was-the-bottleneck"
_BOTTLENECK_LABEL = "Tables and method"
_METHOD_HEADINGS = (INTRODUCTION_HEADING, "The run", "What you need", "Parameters", "Where this was measured", "Terms")
_RESERVED_IDS = ("made", "replay", "limits", "primary", "over-time", "waits", "details", "method")
"""The ids that no section of a notebook may have."""


@dataclass(frozen=True)
class ReportFrontMatter:
    """The content of a report that does not come from its notebook, such as the summary and the main charts.

    `facts` are short phrases for the report's first line, such as the date. `replay` and the chart `over_time` are
    shown expanded. `build_all_metrics_chart` builds a chart with a tab per metric, and is called only if the notebook
    shows no tabbed chart itself. `home` is the URL of an index page of reports. `waits` is the HTML of the section on
    wait events, which is expanded only if there is a chart `over_time`. `primary_table` is the HTML of the primary's
    resource usage in each arm, and `limits` that of the section on what limited throughput.
    """

    answer: Answer | None = None
    picture: Chart | None = None
    facts: Sequence[str] = ()
    command: str = ""
    over_time: Chart | None = None
    build_all_metrics_chart: Callable[[], Chart] | None = None
    downloads: Sequence[CsvDownload] = ()
    footer: str = ""
    home: str = ""
    replay: Replay | None = None
    thresholds: ThresholdReport | None = None
    waits: str = ""
    primary_table: str = ""
    limits: str = ""


def render_page(notebook: Document, front: ReportFrontMatter) -> str:
    """Render a self-contained HTML page. Its Content-Security-Policy allows only our scripts, and no requests."""
    title, all_sections = render_sections(notebook, without=_CONCLUSION_HEADING if front.answer else "")
    bottleneck, all_sections = _split_off_bottleneck(all_sections, front)
    results, expanded = _list_result_sections(all_sections, front), _list_expanded_groups(front, bottleneck)
    method = [section for section in all_sections if section.heading in _METHOD_HEADINGS]
    method.sort(key=lambda section: _METHOD_HEADINGS.index(section.heading))
    with_ids = list(zip([*results, *method], _assign_section_ids([*results, *method]), strict=True))
    anchors = {section.heading: name for section, name in with_ids}
    if bottleneck:
        anchors[_BOTTLENECK_HEADING] = _BOTTLENECK_ID
    collapsed = [_render_collapsed_section(section, name) for section, name in with_ids]
    links = _list_expanded_links(front, expanded)
    links += [(section.heading, anchors[section.heading]) for section in results]
    links += [("Method", "method")] if method else []
    navigation = tag("nav", [tag("a", label, href=f"#{name}") for label, name in links])
    title = front.answer.question if front.answer else title or "labkit"
    main = tag(
        "main",
        _render_facts(front),
        _render_thresholds(front.thresholds),
        html.render_summary_html(front.answer, front.picture, lambda section: anchors.get(section, ""))
        if front.answer
        else tag("h1", title),
        tag("div.onward", navigation, _render_command(front)),
        _render_replay(front.replay),
        [_render_group(*group) for group in expanded],
        _render_group("Details", "details", collapsed[: len(results)]),
        _render_group("Set-up and method", "method", collapsed[len(results) :]),
    )
    return _render_html_document(title, main + tag("footer", front.footer))


def _split_off_bottleneck(sections: Sequence[Section], front: ReportFrontMatter) -> tuple[Markup, list[Section]]:
    """Render the section on the bottleneck as the collapsed end of "What limited throughput"; return the others too."""
    parts = [part for section in sections if section.heading == _BOTTLENECK_HEADING for part in section.parts]
    if not (front.limits and parts):
        return Markup(), list(sections)
    others = [section for section in sections if section.heading != _BOTTLENECK_HEADING]
    return _render_collapsed_section(Section(_BOTTLENECK_LABEL, parts), _BOTTLENECK_ID), others


def _list_expanded_groups(front: ReportFrontMatter, bottleneck: Markup) -> list[tuple[str, str, list[Markup]]]:
    """Return the heading, id and content of each group that a reader sees without a click."""
    groups = []
    if front.limits:
        groups.append((_LIMITS, "limits", [Markup(front.limits), bottleneck]))
    if front.primary_table:
        groups.append((_PRIMARY, "primary", [tag("div.scrolls", front.primary_table, tabindex=0)]))
    if front.over_time:
        groups.append(("Over time", "over-time", [tag("div.lk", front.over_time.html())]))
    if front.over_time and front.waits:
        groups.append((_WAITS, "waits", [tag("div.lk", front.waits)]))
    return groups


def _list_expanded_links(
    front: ReportFrontMatter, groups: Sequence[tuple[str, str, list[Markup]]]
) -> list[tuple[str, str]]:
    """Return the label and id of the navigation's links to the replay and the expanded groups."""
    links = [("Replay", "replay")] if front.replay else []
    return links + [(heading, name) for heading, name, _ in groups]


def _list_result_sections(all_sections: Sequence[Section], front: ReportFrontMatter) -> list[Section]:
    """Return the collapsed sections under "Details": the notebook's results, and then those of `front`."""
    results = [section for section in all_sections if section.heading not in _METHOD_HEADINGS]
    has_tabs = any(TABS_OPENING_TAG in part for section in all_sections for part in section.parts)
    if front.build_all_metrics_chart and not has_tabs:
        results.append(Section(_OVER_TIME, [tag("div.lk", front.build_all_metrics_chart().html())]))
    if front.waits and not front.over_time:
        results.append(Section(_WAITS, [tag("div.lk", front.waits)]))
    appendices = [_build_notes_section(front.answer), _build_downloads_section(front.downloads)]
    return results + [section for section in appendices if section.parts]


def _render_html_document(title: str, body: Markup) -> str:
    css, script = ((_HERE / name).read_text(encoding="utf-8") for name in ("page.css", "page.js"))
    scripts = [script, *([animation.build_animation_script()] if REPLAY_HTML_PREFIX in body else [])]
    digests = (base64.b64encode(hashlib.sha256(source.encode()).digest()).decode() for source in scripts)
    script_hashes = " ".join(f"'sha256-{digest}'" for digest in digests)
    policy = f"default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src {script_hashes}"
    return f"""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}; form-action 'none'; base-uri 'none'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
{tag("title", title)}
<style>{css}{read_style_sheet()}</style>
</head>
<body>
{body}
{"".join(f"<script>{source}</script>" for source in scripts)}
</body>
</html>
"""


def _render_thresholds(verdicts: ThresholdReport | None) -> Markup:
    """Render the pass/fail results of the thresholds, collapsed if all passed. They come first, for CI users."""
    if verdicts is None:
        return Markup()
    tones = {"broken": "red", "cannot tell": "yellow", "held": "green"}
    rows = [
        tag(
            "li",
            tag("b", row.verdict, data_tone=tones[row.verdict]),
            tag("code", row.threshold.text),
            tag("strong", html.add_no_break_spaces(row.formatted_value)),
            tag("span", " · ".join(filter(None, (row.subject, row.remark)))),
        )
        for row in verdicts.results_worst_first
    ]
    tone = tones[verdicts.results_worst_first[0].verdict] if verdicts.passed else "red"
    parts = tag("summary", f"Thresholds. {verdicts.heading}"), tag("ul", rows), tag("p", " ".join(verdicts.notes))
    return tag("div.lk", tag("details.thresholds", parts, data_tone=tone, open=None if tone == "green" else "open"))


def _render_replay(replay: Replay | None) -> Markup:
    if not replay:
        return Markup()
    heading = _render_group_heading("Replay: what would be lost if a replica took over now?", "replay")
    return tag("section.replay", heading, Markup(replay.html(with_script=False)))


def _assign_section_ids(page_sections: Sequence[Section]) -> list[str]:
    """Derive a unique HTML id for each section from its heading."""
    used_ids = list(_RESERVED_IDS)
    for section in page_sections:
        name = re.sub(r"[^\w-]+", "-", section.heading.lower()).strip("-") or "section"
        while name in used_ids:
            name = f"{name}-{len(used_ids)}"
        used_ids.append(name)
    return used_ids[len(_RESERVED_IDS) :]


def _render_permalink(name: str, heading: str) -> Markup:
    return tag("a.here", "#", href=f"#{name}", aria_label=f"Link to {heading}")


def _render_group(heading: str, name: str, parts: Sequence[Markup]) -> Markup:
    return tag("section", _render_group_heading(heading, name), parts) if parts else Markup()


def _render_group_heading(heading: str, name: str) -> Markup:
    return tag("h2", heading, _render_permalink(name, heading), id=name)


def _render_collapsed_section(section: Section, name: str) -> Markup:
    """Render a collapsed section. The id is on the hidden content, so a link to it expands it without JavaScript."""
    heading = tag("h3", html.render_inline_code(section.heading), _render_permalink(name, section.heading))
    return tag("details.section", tag("summary", heading), tag("div", section.parts, id=name))


def _render_facts(front: ReportFrontMatter) -> Markup:
    facts = [*front.facts, *([front.answer.setup] if front.answer and front.answer.setup else [])]
    home = tag("a.home", "← all runs", href=front.home) if front.home else ""
    return tag("p.facts", home, tag("b", facts[:1]), [f" · {html.add_no_break_spaces(fact)}" for fact in facts[1:]])


def _render_command(front: ReportFrontMatter) -> Markup:
    return tag("p.command", tag("code", front.command, tabindex=0), id="made") if front.command else Markup()


def _build_notes_section(answer: Answer | None) -> Section:
    """Build the section for the warnings and notes that do not fit on the first screen."""
    further_warnings = answer.doubts[len(answer.leading_warnings) :] if answer else ()
    notes = [*(f"{warning.phrase}." for warning in further_warnings), *(answer.notes if answer else ())]
    return Section(_NOTES, [tag("ul", [tag("li", html.render_inline_code(note)) for note in notes])] if notes else [])


def _build_downloads_section(downloads: Sequence[CsvDownload]) -> Section:
    files = [
        tag("li", tag("a", download.name, href=download.data_url, download=download.name), f": {download.rows}")
        for download in downloads
    ]
    explanation = "These files are part of this page. Everything else that was recorded is in the run's directory."
    return Section(_DATA, [tag("ul", files), tag("p", explanation)] if files else [])
