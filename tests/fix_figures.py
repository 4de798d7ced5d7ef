"""Legibility checks for every figure."""

from __future__ import annotations

import itertools

from matplotlib.text import Text

from labkit.analysis.formatting import SMALL_FONT_PT
from labkit.analysis.plots import FigureWithAltText


def check_legible(sheet: FigureWithAltText) -> None:
    """Assert that a figure has alt text, and that its labels are large enough, inside it and do not overlap."""
    assert sheet.alt
    sheet.draw_without_rendering()  # computes the layout
    assert not [text for text in sheet.findobj(Text) if text.get_text() and text.get_fontsize() < SMALL_FONT_PT]
    texts = [*sheet.texts, *(text for band in sheet.subfigs for text in band.texts)]
    texts += [text for legend in sheet.legends for text in legend.get_texts()]
    for ax in sheet.axes:
        low, high = ax.get_xlim()  # labels of ticks beyond the limits exist without being drawn
        texts += [tick.label1 for tick in ax.xaxis.get_major_ticks() if ax.axison and low <= tick.get_loc() <= high]
        texts += [ax.title, ax.xaxis.label, ax.yaxis.label, *ax.texts]
    boxes = [(text.get_text(), text.get_window_extent()) for text in texts if text.get_text() and text.get_visible()]
    for (one, box), (other, beside) in itertools.combinations(boxes, 2):
        assert not box.overlaps(beside), f"{one!r} overlaps {other!r}"
    drawn, (width, height) = sheet.get_tightbbox(), sheet.get_size_inches()
    assert -0.01 <= drawn.x0 < drawn.x1 <= width + 0.01, sheet.alt
    assert -0.01 <= drawn.y0 < drawn.y1 <= height + 0.01, sheet.alt
