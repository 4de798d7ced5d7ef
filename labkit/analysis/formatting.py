"""Formatting of arm names, tables and sentences, shared by summaries, reports and plots."""

import html
import textwrap
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from labkit._internal import names
from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.number_formatting import format_change_interval, format_value_interval, join_with_and
from labkit.results.schema.answer import KeyFigure

NOT_VALID_PREFIX = "Not valid: "
SEPARATE_TURNS_NOTE = (
    "Throughput was compared in separate turns. Latencies and charts are from continuous load, whose rates can differ."
)
OMITTED_CSS_CLASS = "omitted"
_MAX_CELL_LENGTH = 100  # in characters; a TextTable column with a longer cell is shown as a list instead
SMALL_FONT_PT, MIN_FONT_PX = 9.5, 9
"""The smallest font in a plot (in points), and how small (in pixels) that font may get when a report scales it down."""


class TextTable(FullTextFrame):
    """A table of text rather than numbers, which reports align to the left."""

    _classes = "words"

    def _repr_html_(self) -> str:
        """Render the table as HTML. A column with very long cells is moved into a bulleted list below the table."""
        long_columns = [
            name for name, cells in self.items() if any(len(str(cell)) > _MAX_CELL_LENGTH for cell in cells)
        ]
        if not long_columns or not self.columns.is_unique or len(long_columns) == len(self.columns):
            return str(self.to_html(classes=self._classes))
        items = (
            f"<li><b>{html.escape(_format_row_name(row))}</b>: {html.escape(str(cell))}</li>"
            for name in long_columns
            for row, cell in self[name].items()
        )
        return f"{self.drop(columns=long_columns).to_html(classes=self._classes)}<ul>{''.join(items)}</ul>"


class NotebookOnlyPlaceholder(TextTable):
    """A placeholder for an empty table that only notebooks show. A report drops it and its introductory text."""

    _classes = f"words {OMITTED_CSS_CLASS}"


def _format_row_name(row: object) -> str:
    return ", ".join(map(str, row)) if isinstance(row, tuple) else str(row)


def build_placeholder_table(what: str, why: str) -> TextTable:
    """Return a placeholder for an empty table: `what` names the missing content, and `why` gives the reason."""
    return TextTable({"": [why]}, index=[what])


def capitalize_first(sentence: str) -> str:
    """Capitalize the first letter. Unlike `str.capitalize`, leave the other letters unchanged."""
    return sentence[0].upper() + sentence[1:]


def describe_validity_problems(problems: Iterable[str]) -> list[str]:
    """Return a sentence `Not valid: …` for each problem that invalidates a run."""
    return [f"{NOT_VALID_PREFIX}{problem}." for problem in problems]


class SentenceList(list[str]):
    """A list of sentences that is displayed as a bulleted list, both in a notebook and in a terminal."""

    def __str__(self) -> str:
        return "\n".join(f"- {sentence}" for sentence in self)

    def _repr_html_(self) -> str:
        return "<ul>" + "".join(f"<li>{html.escape(sentence)}</li>" for sentence in self) + "</ul>"

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        printer.text(str(self))


class _ArmWording(NamedTuple):
    """An arm's label in tables, plots and sentences, and the grammar of that label."""

    label: str
    takes_article: bool = True
    is_plural: bool = False


_ARM_WORDINGS = {
    names.PRIMARY_ONLY: _ArmWording("primary alone"),
    names.REPLICAS: _ArmWording("replicas", is_plural=True),
    names.ALL_NODES: _ArmWording("all nodes", takes_article=False, is_plural=True),
    names.API: _ArmWording("your API", takes_article=False),
    names.PRIMARY_ONLY_MORE_CONNECTIONS: _ArmWording("primary alone with more connections"),
    names.REPLICAS_MORE_CONNECTIONS: _ArmWording("replicas with more connections", is_plural=True),
    names.replica_count_arm_name(1): _ArmWording("one replica", takes_article=False),
    names.service_bypass_arm_name(names.PRIMARY_ONLY): _ArmWording("primary alone, direct"),
    names.service_bypass_arm_name(names.REPLICAS): _ArmWording("replicas, direct", is_plural=True),
    names.multiprocess_arm_name(names.PRIMARY_ONLY): _ArmWording("primary alone, several processes"),
    names.multiprocess_arm_name(names.REPLICAS): _ArmWording("replicas, several processes", is_plural=True),
}
_ARM_WORDINGS |= {  # the names of these arms under any other policy than round-robin
    names.shorten_arm_name(arm): _ARM_WORDINGS[arm]
    for arm in (names.REPLICAS, names.ALL_NODES, names.REPLICAS_MORE_CONNECTIONS)
}


def _choose_arm_wording(arm: str) -> _ArmWording:
    if arm in _ARM_WORDINGS:
        return _ARM_WORDINGS[arm]
    replica_count = arm.removeprefix(names.replica_count_arm_name(0).removesuffix("0"))
    if replica_count != arm and replica_count.isdecimal():  # A user may name an imported side 50.
        return _ArmWording(f"{replica_count} replicas", takes_article=False, is_plural=True)
    return _ArmWording(arm, takes_article=False)


def arm_label(arm: str) -> str:
    """Return the label of an arm for tables and plots, such as `primary alone`."""
    return _choose_arm_wording(arm).label


def is_plural_arm(arm: str) -> bool:
    """Return whether the label of an arm takes a plural verb, as `all nodes` does."""
    return _choose_arm_wording(arm).is_plural


def wrap_arm_label(arm: str, width: int) -> str:
    """Return the label of an arm, wrapped at `width` characters. A longer word gets a line of its own."""
    return textwrap.fill(arm_label(arm), width, break_long_words=False, break_on_hyphens=False)


def format_arm_with_article(arm: str) -> str:
    """Return the label of an arm for use in a sentence, such as `the primary alone`."""
    wording = _choose_arm_wording(arm)
    return f"the {wording.label}" if wording.takes_article else wording.label


def format_row_interval(row: KeyFigure) -> str:
    """Format a summary row's 95 % confidence interval; empty if it has none."""
    if row.low is None or row.high is None:
        return ""
    return format_value_interval(row.low, row.high) if row.before is None else format_change_interval(row.low, row.high)


def name_row_limits(rows: Sequence[KeyFigure]) -> str:
    """Return the heading for the limits of summary rows. Those of imported logs may be a range instead of a CI."""
    kinds = {"range" if row.is_range else "95 % CI" for row in rows if row.low is not None}
    return "CI or range" if len(kinds) > 1 else next(iter(kinds), "95 % CI")


def list_row_notes(rows: Sequence[KeyFigure]) -> list[str]:
    """Return a note on summary rows whose throughput comes from separate turns, and one on those with a range."""
    notes = [SEPARATE_TURNS_NOTE] if any(row.separate for row in rows) else []
    if measures := dict.fromkeys(row.measure.removesuffix(", ms") for row in rows if row.is_range):
        notes.append(f"The limits of {join_with_and(measures)} are the range of the logs' pieces, not a 95 % CI.")
    return notes
