"""Explain a change from interleaved turns that differs from the ratio of the rates beside it."""

from __future__ import annotations

from collections.abc import Sequence

from labkit.results.schema.answer import Row

_NOTICEABLE = 0.005


def drift_note(rows: Sequence[Row]) -> list[str]:
    """Return the explanation as one note; no note if every change agrees with its rates."""
    names = dict.fromkeys(
        row.label.partition(",")[0]
        for row in rows
        if row.interleaved
        and row.before
        and row.value
        and abs(row.value / row.before - 1 - (row.change or 0)) > _NOTICEABLE
    )
    note = f"The rates of {' and '.join(names)} are from continuous load, and include the machine's drift."
    return [f"{note} The change is from short turns, in which the drift cancels out."] if names else []
