"""Number formatting: plurals, significant digits and thousands separators."""

import numpy as np
import pytest

from labkit._internal import number_formatting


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
    ("value", "text"), [(1.0, "1"), (1719.0, "1,719"), (6.5, "6.5"), (None, "–"), (float("nan"), "–")]
)
def test_count_keeps_all_its_digits(value: float | None, text: str) -> None:
    assert number_formatting.format_count(value) == text


def test_numpy_integer_is_a_count() -> None:
    assert number_formatting.format_number(np.int64(7448)) == "7,448"


def test_unknown_changes_and_intervals_are_dashes() -> None:
    nan = float("nan")
    assert number_formatting.format_relative_change(nan) == "–"
    assert number_formatting.format_percent_interval(nan, nan) == "–"
    assert number_formatting.format_value_interval(nan, nan) == "–"


def test_percent_interval_rounds_outwards() -> None:
    assert number_formatting.format_percent_interval(-0.0511, 0.1001) == "−6 … +11 %"


@pytest.mark.parametrize(
    ("low", "high", "text"),
    [(1.054, 1.352, "1.05 … 1.36"), (0.6572, 0.9928, "0.657 … 0.993"), (float("nan"), float("nan"), "–")],
)
def test_ratio_interval_shows_whether_it_includes_one(low: float, high: float, text: str) -> None:
    assert number_formatting.format_ratio_interval(low, high) == text


def test_vanishing_number_is_zero() -> None:
    assert number_formatting.format_number(1.6e-37) == "0"
