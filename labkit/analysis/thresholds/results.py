"""The results of evaluating thresholds, with output as a DataFrame, terminal text, JSON and JUnit XML."""

import math
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Literal
from xml.etree import ElementTree

import pandas as pd

from labkit._internal import files
from labkit._internal.error_text import escape_control_characters
from labkit._internal.number_formatting import UNKNOWN, Rounding, finite_or_none, format_number
from labkit.analysis.thresholds.parser import Threshold
from labkit.results.schema.answer import Answer, Caveat

ThresholdVerdict = Literal["broken", "cannot tell", "held"]
_VERDICT_ORDER: tuple[ThresholdVerdict, ...] = ("broken", "cannot tell", "held")
_INVALID_IN_XML = re.compile("[\ufffe\uffff]")


@dataclass(frozen=True)
class ThresholdResult:
    """A threshold's verdict on one workload and arm, or one kind of trial. Units are as in `Threshold.limit`."""

    threshold: Threshold
    subject: str
    verdict: ThresholdVerdict
    value: float
    low: float
    high: float
    remark: str

    @property
    def formatted_value(self) -> str:
        """The value and its confidence interval as text, `3.1 ms (2.5 … 4.2 ms)`. Limits are rounded outwards."""
        if math.isnan(self.value):
            return UNKNOWN
        if self.value == math.inf:
            return "never ended"
        value, unit = self._format_with_unit(self.value, round)
        if self.threshold.is_count_or_maximum or self.high == math.inf or (self.low, self.high) == (0, 1):
            return value + unit
        low, _ = self._format_with_unit(self.low, math.floor)
        high, _ = self._format_with_unit(self.high, math.ceil)
        return f"{value}{unit} ({low} … {high})"

    def _format_with_unit(self, number: float, rounding: Rounding) -> tuple[str, str]:
        of, metric = self.threshold.of, self.threshold.metric
        if of != "value":
            plain = 0.0 if abs(number) < 1e-7 else 100 * number
            return ("+" if of == "change" and plain > 0 else "") + format_number(plain, 3, rounding), " %"
        if metric in ("errors", "lost", "losing"):
            return f"{number:,.0f}", ""
        if metric != "requests/s" and self.value >= 1000:
            return format_number(number / 1000, 3, rounding), " s"
        return format_number(float(number), 3, rounding), "" if metric == "requests/s" else " ms"

    def __str__(self) -> str:
        remark = f", {self.remark}" if self.remark else ""
        return f"{self.verdict}: {self.threshold.text}; {self.subject}: {self.formatted_value}{remark}"


@dataclass(frozen=True, repr=False)
class ThresholdReport:
    """The verdicts of all thresholds on a run. It is truthy if `passed` is true, and prints like the CLI's output."""

    experiment: str
    name: str
    rows: tuple[ThresholdResult, ...]
    problems: tuple[str, ...]  # the reasons why a run is not valid, except those listed in `allowed`
    notes: tuple[str, ...]
    strict: bool
    allowed: tuple[str, ...] = ()  # high error rates that do not invalidate the run, because a threshold allows them

    def waive_allowed_errors(self, answer: Answer) -> Answer:
        """Return the run's summary with allowed error rates listed as warnings instead of validity problems.

        An error rate above 1 % normally makes the run invalid, unless one of the user's thresholds allows that rate.
        """
        allowed = [Caveat(phrase=f"Allowed by your threshold: {why}", tag="errors") for why in self.allowed]
        problems = tuple(why for why in answer.problems if why not in self.allowed)
        return answer.with_changes(problems=problems, doubts=(*allowed, *answer.doubts))

    @property
    def passed(self) -> bool:
        """Whether the runs are valid and every threshold held. Without `strict`, only `broken` fails."""
        return not self.problems and not any(map(self._is_failure, self.rows))

    def __bool__(self) -> bool:
        return self.passed

    def _is_failure(self, row: ThresholdResult) -> bool:
        return row.verdict == "broken" or (self.strict and row.verdict != "held")

    @property
    def heading(self) -> str:
        """A headline such as `Failed: 1 broken, 3 held.` It starts with `Passed` only if every threshold held."""
        counts = Counter(row.verdict for row in self.rows)
        outcome = "Failed" if not self.passed else "Not decided" if counts["cannot tell"] else "Passed"
        parts = ["not valid"] if self.problems else []
        parts += [f"{counts[word]} {word}" for word in _VERDICT_ORDER if counts[word]]
        return f"{outcome}: {', '.join(parts)}."

    @property
    def results_worst_first(self) -> list[ThresholdResult]:
        return sorted(self.rows, key=lambda row: _VERDICT_ORDER.index(row.verdict))

    def table(self) -> pd.DataFrame:
        """Return one row per verdict.

        Columns: threshold, subject, verdict, remark (str); value, low, high, limit (float), in ms, requests per second,
        rows, or as a fraction from 0 to 1.
        """
        return pd.DataFrame(
            {"threshold": row.threshold.text, "subject": row.subject, "verdict": row.verdict}
            | {"value": row.value, "low": row.low, "high": row.high, "limit": row.threshold.limit, "remark": row.remark}
            for row in self.rows
        )

    def as_json(self) -> dict[str, object]:
        """Return the results as JSON-ready data, with None for unknown or infinite values."""
        rows = [
            {name: finite_or_none(value) if isinstance(value, float) else value for name, value in row.items()}
            for row in self.table().to_dict("records")
        ]
        return {"passed": self.passed, "rows": rows, "problems": list(self.problems), "notes": list(self.notes)}

    def __repr__(self) -> str:
        subject_width = max(len(row.subject) for row in self.rows)
        value_width = max(len(row.formatted_value) for row in self.rows)
        verdict_width = max(len(row.verdict) for row in self.rows)
        lines, previous_threshold = [f"Thresholds. {self.heading}"], None
        for row in self.rows:
            lines += [f"  {row.threshold.text}"] if row.threshold is not previous_threshold else []
            cells = f"{row.verdict:{verdict_width}}  {row.subject:{subject_width}}  {row.formatted_value:{value_width}}"
            lines.append(f"    {cells}  {row.remark}".rstrip())
            previous_threshold = row.threshold
        lines += [*(f"  Not valid: {why}." for why in self.problems), *(f"  {note}" for note in self.notes)]
        return escape_control_characters("\n".join(lines))

    def junit(self, path: str | Path) -> Path:
        """Write a JUnit XML file with one test case per verdict, and one for the run's validity. Return its path.

        The verdict `cannot tell` becomes a failed test case, or a skipped one if `strict` is false.
        """
        invalid = "; ".join(self.problems)
        cases = [("the measurement is valid", "failure" if invalid else "", invalid)]
        for row in self.rows:
            kind = "failure" if self._is_failure(row) else "" if row.verdict == "held" else "skipped"
            cases.append((f"{row.threshold.text} [{row.subject}]", kind, str(row)))
        kinds = Counter(kind for _, kind, _ in cases)
        counts = {"tests": str(len(cases)), "failures": str(kinds["failure"]), "errors": "0"}
        root = ElementTree.Element("testsuites", counts)
        attributes = {"name": _sanitize_for_xml(f"labkit {self.name}"), "skipped": str(kinds["skipped"])}
        suite = ElementTree.SubElement(root, "testsuite", attributes | counts)
        for name, kind, message in cases:
            case = ElementTree.SubElement(
                suite, "testcase", classname=f"labkit.{self.experiment}", name=_sanitize_for_xml(name)
            )
            if message:
                element = ElementTree.SubElement(
                    case, kind or "system-out", {"message": _sanitize_for_xml(message)} if kind else {}
                )
                element.text = _sanitize_for_xml("\n".join([message, *self.notes]))
        ElementTree.indent(root)
        (file := Path(path)).parent.mkdir(parents=True, exist_ok=True)
        files.write_atomically(file, ElementTree.tostring(root, "utf-8", xml_declaration=True) + b"\n", durable=False)
        return file


def _sanitize_for_xml(text: str) -> str:
    return _INVALID_IN_XML.sub("\ufffd", escape_control_characters(text))
