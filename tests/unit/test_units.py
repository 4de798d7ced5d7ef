"""Numbers as words: one is one, halves are halves, thousands are apart."""

from __future__ import annotations

import pytest

from labkit._internal import units
from labkit.analysis.formatting import percent


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0 rows"), (1, "1 row"), (1.0, "1 row"), (2, "2 rows"), (6.5, "6.5 rows"), (1719, "1,719 rows")],
)
def test_what_is_counted_has_its_noun_in_the_right_number(value: float, text: str) -> None:
    assert units.count(value, "row") == text


def test_a_noun_may_carry_its_verb() -> None:
    assert units.count(1, "answer was wrong", "answers were wrong") == "1 answer was wrong"
    assert units.count(3, "answer was wrong", "answers were wrong") == "3 answers were wrong"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (6.5, "6.50"),
        (65.04, "65.0"),
        (1719.4, "1,719"),
        (-0.25, "−0.250"),
        (3.0, "3"),
        (0.9994, "0.999"),
        (0.9997, "1.00"),
        (9.997, "10.0"),
        (-99.97, "−100"),
        (999.7, "1,000"),
        (None, "–"),
        (float("nan"), "–"),
    ],
)
def test_what_is_measured_has_three_digits(value: float | None, text: str) -> None:
    assert units.number(value) == text


@pytest.mark.parametrize(
    ("share", "text"), [(0.63, "+63.0 %"), (1.5792, "+157.9 %"), (-0.0001, "+0.0 %"), (-0.066, "−6.6 %")]
)
def test_percentages_have_one_decimal_whatever_their_size(share: float, text: str) -> None:
    assert percent(share) == text
