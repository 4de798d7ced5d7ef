"""The keywords that type checkers know are the keywords that the functions accept."""

import inspect
import re
from collections.abc import Callable
from typing import get_args, get_type_hints

import labkit
from labkit.kit.load_options import LoadTestOptions
from labkit.kit.option_types import BackgroundLoadKeywords, LoadTestKeywords
from labkit.results.analysis_methods import PlotSelection


def list_keywords(function: Callable[..., object]) -> set[str]:
    return set(inspect.getfullargspec(inspect.unwrap(function)).kwonlyargs)


def test_typed_load_options_are_the_accepted_options() -> None:
    accepted = {*LoadTestOptions.list_option_names(), "sample", "live", "label", "note"}
    assert LoadTestKeywords.__optional_keys__ == {*accepted, "executor"} - list_keywords(labkit.load_test)
    assert BackgroundLoadKeywords.__optional_keys__ == accepted - list_keywords(labkit.background_load)


def test_typed_load_options_admit_the_validated_types() -> None:
    hints = get_type_hints(LoadTestKeywords)
    del hints["stages"]  # given as text, and stored as a tuple
    for name in hints.keys() & LoadTestOptions.model_fields.keys():
        assert LoadTestOptions.model_fields[name].annotation in get_args(hints[name]), name


def test_help_describes_every_load_option() -> None:
    text = inspect.getdoc(labkit.load_test) or ""
    not_in_table = LoadTestKeywords.__optional_keys__ - set(re.findall(r"(?m)^(\w+) {2,}\S+ {2,}\w", text))
    assert not_in_table == {"label", "note", "executor", "seed_is_random"}


def test_typed_plot_keywords_are_those_of_side_by_side() -> None:
    assert PlotSelection.__optional_keys__ == list_keywords(labkit.plots.side_by_side) - list_keywords(labkit.Run.plot)
