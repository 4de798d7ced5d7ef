"""The conclusion of a comparison as sentences, for notebooks."""

from collections.abc import Sequence

from labkit.analysis.formatting import SentenceList
from labkit.analysis.statistics.compare import RunGroup
from labkit.analysis.summaries import plain_text
from labkit.analysis.summaries.run_comparison import summarize_comparison


def two_runs(a: RunGroup, b: RunGroup, metrics: Sequence[str] = ()) -> SentenceList:
    """Describe whether the runs B differ from the runs A. `metrics` is a subset of `compare.METRICS`."""
    return plain_text.list_summary_sentences(summarize_comparison(a, b, metrics))
