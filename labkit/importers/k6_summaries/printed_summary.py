"""A parser for the summary that k6 prints, in the layouts before and since k6 1.0 (internal/js/summary.js).

It relies only on ASCII, because a Windows console garbles the micro sign and the check marks.
"""

import logging
import re
from typing import NamedTuple

log = logging.getLogger(__name__)

_Metrics = dict[str, dict[str, float]]

_MARKUP = re.compile(r"[\x1b←␛]?\[[\d;]+[mK]|\x1b\[[0-?]*[@-~]|[`*\\]|<br ?/?>")  # of a terminal, or of Markdown
_HEADING = re.compile(r"TOTAL RESULTS|(?P<breakdown>[^\0->@-~] ?(?:SCENARIO|GROUP): )")
_METRIC = re.compile(r"(?:\b(?P<name>\w++)|^[^{]*+\{ ?(?P<tags>.{1,300}?) ?\})[.…]++: ?(?P<values>.*)")
_STATISTIC = r"(avg|min|med|max|p\([\d.]+\))="
_NUMBER = r"(\d+(?:\.\d+)?)"
# "max=1h1m2s", or "min=-512345ns" after a step of the clock
_DURATION = re.compile(rf"{_STATISTIC}(-?)(?:(\d+)h)?(?:(\d+)m)?{_NUMBER}([mnu]?|[?\x80-\uffff]+)s")
_UNIT_MS = {"": 1e3, "m": 1.0, "n": 1e-6}  # any other prefix means microseconds
_DROPPED = "dropped_iterations"
_USED = ("checks", _DROPPED, "http_req_duration", "http_req_failed", "http_reqs", "iteration_duration", "iterations")
_ROUNDING_WARNING = "k6 rounded the times in line %d to 10 ms, and any 0.00s is omitted: use --summary-time-unit ms"


class _MetricLine(NamedTuple):
    number: int
    name: str
    tags: str | None  # of a submetric, such as "expected_response:true"
    values: str


def parse_printed_summaries(text: str) -> list[_Metrics]:
    """Return the totals of each summary in `text`, in the form of `--summary-export`. Raises ValueError."""
    return [_parse_summary(lines) for lines in _split_into_summaries(text)]


def has_printed_metrics(text: str) -> bool:
    """Return whether `text` contains at least a part of a printed summary."""
    return bool(_split_into_summaries(text))


def _split_into_summaries(text: str) -> list[list[_MetricLine]]:
    """Return the lines of each summary's totals. Omit the breakdowns by scenario and group."""
    summaries: list[list[_MetricLine]] = []
    section: list[_MetricLine] = []
    name, in_breakdown = "", False
    lines = [" ".join(line.split()) for line in _MARKUP.sub("", text).split("\n")]
    for number, line in enumerate(lines, 1):
        if not (match := _METRIC.search(line)):
            if heading := _HEADING.search(line):
                section, name, in_breakdown = [], "", bool(heading["breakdown"])
            continue
        name = "checks" if match["name"] == "checks_succeeded" else match["name"] or name
        if name not in _USED:
            continue
        if match["name"] and _begins_next_summary(match["name"], name, section):
            section, in_breakdown = [], False
        if not section and not in_breakdown:
            summaries.append(section)
        wrapped = [rest for rest in lines[number : number + 1] if re.match(_STATISTIC, rest)]
        section.append(_MetricLine(number, name, match["tags"], " ".join([match["values"], *wrapped])))
    return list(filter(_has_totals, summaries))


def _has_totals(section: list[_MetricLine]) -> bool:
    """Return whether a section has more than the line of dropped iterations, which a report may quote on its own."""
    return any(line.name != _DROPPED for line in section)


def _begins_next_summary(printed_name: str, name: str, section: list[_MetricLine]) -> bool:
    # The old layout has no heading. Of the metrics in _USED, it prints `checks` first and `iterations` last.
    # A report may quote the line of dropped iterations above its summary, so that line may occur twice.
    earlier = {line.name for line in section} - {_DROPPED}
    return printed_name == "checks" or not earlier.isdisjoint((name, "iterations"))


def _parse_summary(lines: list[_MetricLine]) -> _Metrics:
    metrics: _Metrics = {}
    for number, name, tags, text in lines:
        if (values := _parse_values(name, text)) is None:
            raise ValueError(f"{name} in line {number} is truncated or edited: {text!r:.120}")
        if name == "http_req_duration" and not tags and re.search(r"=0\.\d\ds", text):
            log.warning(_ROUNDING_WARNING, number)
        metrics[f"{name}{{{tags}}}" if tags else name] = values
    if missing := ", ".join(_list_missing_metrics(metrics)):
        raise ValueError(f"the summary at line {lines[0].number} is truncated or edited: it lacks {missing}")
    return metrics


def _list_missing_metrics(metrics: _Metrics) -> list[str]:
    is_http = any(name.startswith("http_") for name in metrics)
    required = ["http_req_duration", "http_reqs"] if is_http else ["iterations"]
    # k6 prints these two together. It has neither before 0.31, or after `http.setResponseCallback(null)`.
    if "http_req_duration{expected_response:true}" in metrics:
        required.append("http_req_failed")
    return [name for name in required if name not in metrics]


def _parse_values(name: str, text: str) -> dict[str, float] | None:
    """Parse the text after a metric's name, converting times to milliseconds. Return None if it is malformed."""
    counts = re.sub(r"(?<=\d),(?=\d{3}\b(?!/))", "", text)  # a report's author may have added thousands separators
    if name == _DROPPED:  # Only a warning uses this count, so an edited line is no reason to refuse the summary.
        count = re.match(r"\d+", counts)
        return {"count": float(count[0])} if count else {}
    if name in ("http_reqs", "iterations"):
        counter = re.match(rf"(\d+) {_NUMBER}/s", counts)
        return {"count": float(counter[1]), "rate": float(counter[2])} if counter else None
    if name in ("checks", "http_req_failed"):
        if not (rate := re.match(rf"(?:{_NUMBER}|NaN)%\D+(\d+) (out of )?\D*(\d+)", counts)):
            return None
        percent, passes = float(rate[1] or 0), float(rate[2])
        total = float(rate[4]) + (0 if rate[3] else passes)
        matches_percent = abs(100 * passes - percent * total) <= 0.1 * total
        return {"passes": passes, "fails": total - passes} if matches_percent else None
    return _parse_durations(text)


def _parse_durations(text: str) -> dict[str, float] | None:
    """Parse statistics such as `avg=4.2ms max=1s` into milliseconds. Return None if the text is malformed."""
    values = {}
    for word in text.split():
        if word.startswith("count=") or word.endswith(("=0.00s", "=-0.00s")):
            continue
        if not (duration := _DURATION.fullmatch(word)):
            return None
        statistic, minus, hours, minutes, amount, prefix = duration.groups("0")
        time_ms = 3.6e6 * float(hours) + 6e4 * float(minutes) + float(amount) * _UNIT_MS.get(prefix, 1e-3)
        values[statistic] = round(-time_ms if minus else time_ms, 6)
    return values if text else None
