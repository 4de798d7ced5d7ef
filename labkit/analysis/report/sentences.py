"""The conclusion of a comparison as sentences, for notebooks."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal import deprecation
from labkit.analysis.answers import plain_text
from labkit.analysis.answers.run_comparison import build_answer
from labkit.analysis.formatting import Sentences
from labkit.analysis.statistics.compare import Side

deprecation.names(__name__)


def two_runs(a: Side, b: Side, metrics: Sequence[str] = ()) -> Sentences:
    """Describe whether the runs B differ from the runs A. `metrics` is a subset of `compare.METRICS`."""
    return plain_text.list_all_sentences(build_answer(a, b, metrics))
