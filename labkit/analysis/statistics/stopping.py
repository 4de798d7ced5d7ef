"""When paired rounds may end because their range is narrow enough, and what that costs.

The rule looks at the width of a range, never at where it lies, so it does not wait for a gain. But it ends sooner
where rounds happen to agree, and Student's range is then too narrow. So it does not end before `FEWEST_TO_END` rounds,
and the ranges of such a run are `WIDER`. `python -m benchmarks.stopping` shows how often they hold.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from labkit.analysis.statistics import intervals

FEWEST_TO_END = 6
WIDER = 1.1


def change(before: npt.ArrayLike, after: npt.ArrayLike) -> intervals.Limits:
    """after ÷ before of paired rounds that end by this rule."""
    return intervals.widened(intervals.ratio_of_pairs(before, after), WIDER)


def is_known(before: npt.ArrayLike, after: npt.ArrayLike, within: float) -> npt.NDArray[np.bool_]:
    """Whether the rounds along the last axis may end: half of their range is at most the share `within`."""
    _, low, high = change(before, after)
    # In points, as the answer says it, and of the ratio: else a loss would be known sooner than no change.
    half = np.maximum(high - low, np.log(high / low)) / 2
    return np.asarray((half <= within) & (np.shape(before)[-1] >= FEWEST_TO_END))
