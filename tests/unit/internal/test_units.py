"""Number formatting: plurals, significant digits and thousands separators."""

from __future__ import annotations

import pytest

from labkit._internal import number_formatting
from labkit._internal.number_formatting import format_percent_one_decimal


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0 rows"), (1, "1 row"), (1.0, "1 row"), (2, "2 rows"), (6.5, "6.5 rows"), (1719, "1,719 rows")],
)
def test_count_pluralizes_its_noun(value: float, text: str) -> None:
    assert number_formatting.format_quantity(value, "row") == text


def test_count_accepts_an_explicit_plural_phrase() -> None:
    assert number_formatting.format_quantity(1, "answer was wrong", "answers were wrong") == "1 answer was wrong"
    assert number_formatting.format_quantity(3, "answer was wrong", "answers were wrong") == "3 answers were wrong"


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
def test_number_is_formatted_to_three_significant_digits(value: float | None, text: str) -> None:
    assert number_formatting.format_measurement(value) == text


@pytest.mark.parametrize(
    ("share", "text"), [(0.63, "+63.0 %"), (1.5792, "+157.9 %"), (-0.0001, "+0.0 %"), (-0.066, "−6.6 %")]
)
def test_percentages_always_have_one_decimal(share: float, text: str) -> None:
    assert format_percent_one_decimal(share) == text
