"""The labels in the pictures of a finding's charts."""

import pytest

from labkit.analysis.html_charts.bars import Bar
from labkit.analysis.matplotlib_plots.chart_images import _wrap_label


@pytest.mark.parametrize("figure", ["+73 %", "p99 1,590"])
def test_label_is_not_broken_within_a_figure(figure):
    bar = Bar("search-users, quota, 200 users, after", 675, small=figure)
    label = f"{bar.label}: 675 ({figure})"
    assert _wrap_label(bar, len(label)) == label
    assert _wrap_label(bar, len(label) - 1).splitlines() == [f"{bar.label}: 675", f"({figure})"]
