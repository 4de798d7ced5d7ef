"""The labels in the pictures of a finding's charts."""

import pytest

from labkit.analysis.plots.chart_images import _wrap_label


@pytest.mark.parametrize("figure", ["(+73 %)", "(p99 1,590)"])
def test_label_is_not_broken_within_a_figure(figure):
    label = f"search-users, quota, 200 users, after: 675 {figure}"
    assert _wrap_label(label, len(label) - 1).splitlines() == [label.removesuffix(f" {figure}"), figure]
