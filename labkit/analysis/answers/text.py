"""An answer as plain text."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.answers.drift import drift_note
from labkit.analysis.answers.lines import WIDTH, cut, wrapped
from labkit.analysis.words import Sentences, not_valid
from labkit.results.schema.answer import Answer, Next, Row

_TRACKS = (21, 16, 11)  # characters of the picture of a range: the longest that fits
_SCALE = "less │ more"
_TYPICAL = "in a typical round"
_FROM_TURNS = "change is from turns"
_MOST_PROBLEMS = 3
_SHORTEST = 12  # what is left of a cell that has to be cut

Style = Callable[[str], str]
Column = tuple[list[str], str]
"""Its head and its cells, and how they are aligned."""


def sentences(answer: Answer) -> Sentences:
    """All that it says in words: why the run is not valid, the answer, doubts, what is asked next, notes."""
    doubts = [f"{doubt.phrase}." for doubt in answer.doubts]
    asked = [f"{each.question} {each.answer}" for each in answer.next]
    return Sentences([*not_valid(answer.problems), answer.heading, *doubts, *asked, *answer.notes])


def text(answer: Answer, width: int = WIDTH, most: int = 15, bold: Style = str) -> str:
    """Question, answer, rows, the doubt and the first next question, in at most `most` lines.

    Where there is no room, the next question goes first, then the empty lines, then the last rows. The answer, the
    first problems and the doubt always stay.
    """
    asked = f"{answer.question}  ({answer.setup})"
    head = [asked if answer.setup and len(asked) <= width else cut(answer.question, width)]
    head += _problems(answer.problems, width)
    head += map(bold, _heading(answer, width))
    doubt = wrapped(f"! {answer.doubt}.", width, "  ") if answer.doubt else []
    rows = table(answer.rows, answer.sides, width)
    more = [line for each in answer.next[:1] for line in wrapped(f"{each.question} {each.answer}", width)]
    noted = rows + [line for note in drift_note(answer.rows) for line in wrapped(note, width)]
    roomy = [head, noted, doubt + more], [head, noted, doubt], [head + noted, doubt], [head + noted + doubt]
    for parts in (*roomy, [head + rows + doubt]):
        if (whole := _paragraphs(parts)).count("\n") < most:
            return whole
    heads = len(rows) - len(answer.rows)
    kept = max(0, most - len(head) - len(doubt) - heads - 1)
    rows = table(answer.rows[:kept], answer.sides, width)
    left_out = [f"… and {count(len(answer.rows) - kept, 'more row')}"] if most > len(head) + len(doubt) else []
    return "\n".join([*head, *rows, *(left_out if answer.rows else ()), *doubt])


def full(answer: Answer, width: int = WIDTH, bold: Style = str) -> str:
    """All of it, with nothing cut."""
    head = wrapped(f"{answer.question}  ({answer.setup})" if answer.setup else answer.question, width)
    head += [line for each in not_valid(answer.problems) for line in wrapped(each, width, "  ")]
    head += map(bold, _heading(answer, width))
    doubts = [line for doubt in answer.doubts for line in wrapped(f"! {doubt.phrase}.", width, "  ")]
    asked = [line for each in answer.next for line in _asked(each, width)]
    notes = [line for note in (*drift_note(answer.rows), *answer.notes) for line in wrapped(f"- {note}", width, "  ")]
    return _paragraphs([head, table(answer.rows, answer.sides, width, whole=True), doubts, asked, notes])


def _problems(problems: Sequence[str], width: int) -> list[str]:
    """The first few: one line each, or two for the only one."""
    said = not_valid(problems[:_MOST_PROBLEMS])
    if len(said) == 1:
        return wrapped(cut(said[0], 2 * width - 30), width, "  ")
    lines = [cut(each, width) for each in said]
    if left_out := len(problems) - len(said):
        others = f" (and {count(left_out, 'more problem')})"
        lines[-1] = cut(lines[-1], width - len(others)) + others
    return lines


def _heading(answer: Answer, width: int) -> list[str]:
    if len(answer.heading) > width >= max(len(answer.says), len(answer.adds)):
        return [answer.says, answer.adds]
    return wrapped(answer.heading, width)


def _asked(asked: Next, width: int) -> Iterator[str]:
    yield asked.question
    yield from wrapped(f"  {asked.answer}", width, "  ")
    if asked.command:
        yield f"  $ {asked.command}"


def _paragraphs(parts: Sequence[Sequence[str]]) -> str:
    return "\n\n".join("\n".join(part) for part in parts if part)


def table(rows: Sequence[Row], sides: tuple[str, str], width: int = WIDTH, *, whole: bool = False) -> list[str]:
    """Rows in columns; a column that none of them has is left out.

    The ranges are drawn too if that fits the width. What is still too wide has its words cut, unless it is `whole`.
    """
    label, measure, remark = (["", *(getattr(row, name) for row in rows)] for name in ("label", "measure", "remark"))
    # It must not take room from the figures.
    if rows and all(row.rounds and not row.interleaved for row in rows) and _widest(label) >= len(_TYPICAL):
        label[0] = _TYPICAL
    elif any(row.interleaved for row in rows) and _widest(label) >= len(_FROM_TURNS):
        label[0] = _FROM_TURNS
    before = [sides[0], *("" if row.before is None else digits.figure(row.before) for row in rows)]
    value = [sides[1], *(digits.figure(row.value) for row in rows)]
    change = ["change", *("" if row.change is None else digits.change(row.change) for row in rows)]
    ranges = ["95 % range", *map(digits.range_of, rows)]
    columns = [(label, "<"), (measure, "<"), (before, ">"), (value, ">"), (change, ">"), (ranges, "<"), (remark, "<")]
    for length in _TRACKS:
        if _widest(drawn := _set_out([*columns[:-1], (_tracks(rows, length), "<"), columns[-1]])) <= width:
            return drawn
    for cells in () if whole else (remark, before, value, label, measure):
        if (excess := _widest(_set_out(columns)) - width) > 0:
            left = max(_SHORTEST, _widest(cells) - excess)
            cells[:] = [cut(cell, left) for cell in cells]
    return _set_out(columns)


def _widest(lines: Sequence[str]) -> int:
    return max(map(len, lines), default=0)


def _set_out(columns: Sequence[Column]) -> list[str]:
    padded = [[f"{cell:{align}{_widest(cells)}}" for cell in cells] for cells, align in columns if any(cells[1:])]
    return [line for cells in zip(*padded, strict=True) if (line := "  ".join(cells).rstrip())]


def _tracks(rows: Sequence[Row], length: int) -> list[str]:
    """A head, and each row's change with its range on one scale: `──┼●──`."""
    spans = [
        None if row.before is None or None in (row.low, row.high) else (row.low or 0, row.change or 0, row.high or 0)
        for row in rows
    ]
    ends = list(itertools.chain.from_iterable(filter(None, spans)))
    less, more, margin = -min([-0.01, *ends]), max([0.01, *ends]), _SCALE.index("│")
    zero = min(max(round((length - 1) * less / (less + more)), margin), length - 1 - margin)
    step = max(less / zero, more / (length - 1 - zero))
    return [" " * (zero - margin) + _SCALE, *(_track(span, zero, step, length) if span else "" for span in spans)]


def _track(span: tuple[float, float, float], zero: int, step: float, length: int) -> str:
    places = [zero + round(share / step) for share in span]
    # A range that excludes "no change" must not touch its line.
    if span[0] > 0:
        places = [max(place, zero + 1) for place in places]
    if span[2] < 0:
        places = [min(place, zero - 1) for place in places]
    low, middle, high = places
    if span[0] < 0 < span[2]:  # and one that includes it must cross it
        low, high = min(low, zero - 1), max(high, zero + 1)
    cells = ["─" if low <= place <= high else " " for place in range(length)]
    cells[zero] = "┼" if low <= zero <= high else "│"
    cells[middle] = "●"
    return "".join(cells).rstrip()
