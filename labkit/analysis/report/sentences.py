"""The conclusion of a comparison as sentences, for notebooks."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal import deprecation
from labkit.analysis.answers import text
from labkit.analysis.answers.two_runs import answer
from labkit.analysis.statistics.compare import Side
from labkit.analysis.words import Sentences

deprecation.names(__name__)


def two_runs(a: Side, b: Side, metrics: Sequence[str] = ()) -> Sentences:
    """Describe whether the runs B differ from the runs A. `metrics` is a subset of `compare.METRICS`."""
    return text.sentences(answer(a, b, metrics))
