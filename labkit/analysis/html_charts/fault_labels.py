"""The labels and colours of the lines that mark faults and other operations in charts over time."""

from collections.abc import Iterable

from labkit._internal.faults import FAULT_TYPES, NODE_FAULTS
from labkit.analysis.html_charts.xy_plot import Annotation

MAX_LABELS = 8
_FAULT_VERBS = (*NODE_FAULTS, *FAULT_TYPES, "stop", "freeze", "restart", "partition")


def build_fault_marks(seconds: Iterable[float], descriptions: Iterable[str], verbs: Iterable[str]) -> list[Annotation]:
    """Return a mark for each operation, in the order of time: red for a fault such as a kill, and otherwise grey."""
    return [
        Annotation(f"{text} at {second:.1f} s", x=second, tone="red" if verb.startswith(_FAULT_VERBS) else "grey")
        for second, text, verb in sorted(zip(seconds, descriptions, verbs, strict=True))
    ]


def limit_labels(marks: list[Annotation], limit: int = MAX_LABELS) -> list[Annotation]:
    """Return at most `limit` marks to label, preferring red ones. If some are omitted, the last mark counts them."""
    if len(marks) <= limit:
        return marks
    kept = sorted(marks, key=lambda mark: mark.tone != "red")[: limit - 1]
    return [*sorted(kept, key=marks.index), Annotation(f"{len(marks) - len(kept)} more operations")]
