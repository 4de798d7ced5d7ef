"""Plain-text rendering of a run's summary (an `Answer` object), for terminals."""

import itertools
from collections.abc import Callable, Iterator, Sequence

from labkit._internal.number_formatting import format_number, format_quantity, format_relative_change
from labkit.analysis.formatting import (
    SentenceList,
    describe_validity_problems,
    format_row_interval,
    list_row_notes,
    name_row_limits,
)
from labkit.analysis.summaries.line_wrapping import TERMINAL_WIDTH, truncate, wrap_lines
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure, list_setup_lines

_TRACK_WIDTHS = (21, 16, 11)  # A confidence interval is drawn at the largest of these widths that fits.
_SCALE_HEADER = "less │ more"
_MAX_PROBLEMS = 3
_MIN_CELL_WIDTH = 12  # A table cell is never truncated to fewer characters.

Style = Callable[[str], str]
Column = tuple[list[str], str]
"""A table column as ([header, cell, cell, …], alignment), where the alignment is "<" or ">"."""


def list_summary_sentences(answer: Answer) -> SentenceList:
    """Return all sentences of a summary: validity problems, heading, warnings, follow-up questions and notes."""
    warnings = [f"{warning.phrase}." for warning in answer.doubts]
    follow_ups = [f"{item.question} {item.answer}" for item in answer.next]
    return SentenceList(
        [*describe_validity_problems(answer.problems), answer.heading, *warnings, *follow_ups, *answer.notes]
    )


def render_summary(
    answer: Answer, width: int = TERMINAL_WIDTH, most: int = 15, bold: Style = str, spare: int = 0
) -> str:
    """Render a summary's question, conclusion, table, settings, warning and first follow-up in at most `most` lines.

    To fit, drop the follow-up question first, then the blank lines. Then use `spare` more lines, cut the settings
    to one line, and drop the last rows. The conclusion, the first validity problems and the warning are always kept.
    """
    question = f"{answer.question}  ({answer.setup})"
    head = [question if answer.setup and len(question) <= width else truncate(answer.question, width)]
    head += _format_validity_problems(answer.problems, width)
    head += map(bold, _wrap_heading(answer, width))
    warning = [line for phrase in answer.leading_warnings for line in wrap_lines(f"! {phrase}.", width, "  ")]
    settings = _wrap_settings(answer, width)
    rows = render_table(answer.rows, answer.sides, width)
    follow_up = [line for item in answer.next[:1] for line in wrap_lines(f"{item.question} {item.answer}", width)]
    notes = list_row_notes(answer.rows)
    rows_and_note = rows + [line for note in notes for line in wrap_lines(note, width)] + settings
    layouts = (
        [head, rows_and_note, warning + follow_up],
        [head, rows_and_note, warning],
        [head + rows_and_note, warning],
        [head + rows_and_note + warning],
    )
    for parts in (*layouts, [head + rows + settings + warning]):
        if (rendered := _join_paragraphs(parts)).count("\n") < most:
            return rendered
    most += spare
    if len(lines := [*head, *rows_and_note, *warning]) <= most:
        return "\n".join(lines)
    ending = [*(truncate(line, width) for line in list_setup_lines(answer)), *warning]
    if len(head) + len(rows) + len(ending) <= most:
        return "\n".join([*head, *rows, *ending])
    header_lines = len(rows) - len(answer.rows)
    kept = max(0, most - len(head) - len(ending) - header_lines - 1)
    rows = render_table(answer.rows[:kept], answer.sides, width)
    left_out = (
        [f"… and {format_quantity(len(answer.rows) - kept, 'more row')}"] if most > len(head) + len(ending) else []
    )
    return "\n".join([*head, *rows, *(left_out if answer.rows else ()), *ending])


def render_full_summary(answer: Answer, width: int = TERMINAL_WIDTH, bold: Style = str) -> str:
    """Render a run's complete summary as text, without truncation."""
    head = wrap_lines(f"{answer.question}  ({answer.setup})" if answer.setup else answer.question, width)
    head += [line for item in describe_validity_problems(answer.problems) for line in wrap_lines(item, width, "  ")]
    head += map(bold, _wrap_heading(answer, width))
    warnings = [line for warning in answer.doubts for line in wrap_lines(f"! {warning.phrase}.", width, "  ")]
    follow_ups = [line for item in answer.next for line in _format_follow_up(item, width)]
    notes = [*list_row_notes(answer.rows), *answer.notes]
    note_lines = [line for note in notes for line in wrap_lines(f"- {note}", width, "  ")]
    table = render_table(answer.rows, answer.sides, width, keep_full_cells=True)
    return _join_paragraphs([head, table, _wrap_settings(answer, width), warnings, follow_ups, note_lines])


def _wrap_settings(answer: Answer, width: int) -> list[str]:
    return [wrapped for line in list_setup_lines(answer) for wrapped in wrap_lines(line, width, "  ")]


def _format_validity_problems(problems: Sequence[str], width: int) -> list[str]:
    """Format the first few validity problems: one line each, or up to two lines if there is only one."""
    messages = describe_validity_problems(problems[:_MAX_PROBLEMS])
    if len(messages) == 1:
        return wrap_lines(truncate(messages[0], 2 * width - 30), width, "  ")
    lines = [truncate(message, width) for message in messages]
    if left_out := len(problems) - len(messages):
        others = f" (and {format_quantity(left_out, 'more problem')})"
        lines[-1] = truncate(lines[-1], width - len(others)) + others
    return lines


def _wrap_heading(answer: Answer, width: int) -> list[str]:
    details = f"{answer.adds} {answer.rows_note}".strip()
    heading = f"{answer.says} {details}".strip()
    if len(heading) > width >= max(len(answer.says), len(details)):
        return [answer.says, details]
    return wrap_lines(heading, width)


def _format_follow_up(follow_up: FollowUp, width: int) -> Iterator[str]:
    yield follow_up.question
    yield from wrap_lines(f"  {follow_up.answer}", width, "  ")
    if follow_up.command:
        yield f"  $ {follow_up.command}"


def _join_paragraphs(parts: Sequence[Sequence[str]]) -> str:
    return "\n\n".join("\n".join(part) for part in parts if part)


def render_table(
    rows: Sequence[KeyFigure], sides: tuple[str, str], width: int = TERMINAL_WIDTH, *, keep_full_cells: bool = False
) -> list[str]:
    """Format rows as aligned columns, omitting empty columns.

    The confidence intervals are also drawn if the width allows. If the table is still too wide, its cells are
    truncated, unless `keep_full_cells` is true.
    """
    label, measure, remark = (["", *(getattr(row, name) for row in rows)] for name in ("label", "measure", "remark"))
    before = [sides[0], *("" if row.before is None else format_number(row.before) for row in rows)]
    value = [sides[1], *(format_number(row.value) for row in rows)]
    change = ["change", *("" if row.change is None else format_relative_change(row.change) for row in rows)]
    intervals = [name_row_limits(rows), *map(format_row_interval, rows)]
    columns = [(label, "<"), (measure, "<"), (before, ">"), (value, ">"), (change, ">")]
    columns += [(intervals, "<"), (remark, "<")]
    for length in _TRACK_WIDTHS:
        drawn = _align_columns([*columns[:-1], (_draw_intervals(rows, length), "<"), columns[-1]])
        if _max_line_width(drawn) <= width:
            return drawn
    for cells in () if keep_full_cells else (remark, before, value, label, measure):
        if (excess := _max_line_width(_align_columns(columns)) - width) > 0:
            cell_width = max(_MIN_CELL_WIDTH, _max_line_width(cells) - excess)
            cells[:] = (
                _truncate_labels(cells, cell_width) if cells is label else [truncate(c, cell_width) for c in cells]
            )
    return _align_columns(columns)


def _count_common_start(first: str, second: str) -> int:
    """Return the number of characters with which both texts begin."""
    differing = (index for index, (left, right) in enumerate(zip(first, second, strict=False)) if left != right)
    return next(differing, min(len(first), len(second)))


def _truncate_labels(labels: Sequence[str], width: int) -> list[str]:
    """Truncate labels at their end. If several would then look the same, show the part in which they differ."""
    truncated = {label: truncate(label, width) for label in labels}
    shown, head, tail = dict(truncated), width // 3, width - width // 3 - 1
    for label, short in truncated.items():
        if short != label and (alike := [other for other in truncated if other != label and truncated[other] == short]):
            differs_at = max(_count_common_start(label, other) for other in alike)
            rest = label[max(head, min(differs_at - tail // 2, len(label) - tail)) :]
            shown[label] = f"{label[:head]}…{rest if len(rest) <= tail else rest[: tail - 1] + '…'}"
    return [shown[label] for label in labels]


def _max_line_width(lines: Sequence[str]) -> int:
    return max(map(len, lines), default=0)


def _align_columns(columns: Sequence[Column]) -> list[str]:
    padded = [
        [f"{cell:{align}{_max_line_width(cells)}}" for cell in cells] for cells, align in columns if any(cells[1:])
    ]
    return [line for cells in zip(*padded, strict=True) if (line := "  ".join(cells).rstrip())]


def _draw_intervals(rows: Sequence[KeyFigure], length: int) -> list[str]:
    """Return a header, and each row's change and confidence interval drawn on a common scale: `──┼●──`."""
    spans = [
        None if row.before is None or None in (row.low, row.high) else (row.low or 0, row.change or 0, row.high or 0)
        for row in rows
    ]
    ends = list(itertools.chain.from_iterable(filter(None, spans)))
    max_decrease, max_increase, margin = -min([-0.01, *ends]), max([0.01, *ends]), _SCALE_HEADER.index("│")
    zero = min(max(round((length - 1) * max_decrease / (max_decrease + max_increase)), margin), length - 1 - margin)
    step = max(max_decrease / zero, max_increase / (length - 1 - zero))
    return [
        " " * (zero - margin) + _SCALE_HEADER,
        *(_draw_interval(span, zero, step, length) if span else "" for span in spans),
    ]


def _draw_interval(span: tuple[float, float, float], zero: int, step: float, length: int) -> str:
    positions = [zero + round(share / step) for share in span]
    # Rounding to character positions must not make an interval that excludes zero touch the zero line.
    if span[0] > 0:
        positions = [max(position, zero + 1) for position in positions]
    if span[2] < 0:
        positions = [min(position, zero - 1) for position in positions]
    low, middle, high = positions
    if span[0] < 0 < span[2]:  # an interval that includes zero must extend to both sides of the zero line
        low, high = min(low, zero - 1), max(high, zero + 1)
    cells = ["─" if low <= position <= high else " " for position in range(length)]
    cells[zero] = "┼" if low <= zero <= high else "│"
    cells[middle] = "●"
    return "".join(cells).rstrip()
