"""Chart axes: the mapping of values to positions, and the choice of ticks."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from labkit._internal.number_formatting import format_number


@dataclass(frozen=True)
class Axis:
    """The label and limits of an axis. By default an axis covers all values, and a linear axis also includes zero."""

    name: str = ""
    unit: str = ""
    log: bool = False
    low: float | None = None
    high: float | None = None
    min_top: float = 0.0  # a linear axis covers this value too

    @property
    def label(self) -> str:
        return ", ".join(filter(None, (self.name, self.unit)))

    def compute_scale(self, values: Iterable[float | None], margin: float = 0.06) -> Scale:
        """Return a scale that covers `values`. `margin` is the padding at the top, as a fraction of the axis length."""
        finite = [
            value for value in values if value is not None and math.isfinite(value) and (value > 0 or not self.log)
        ]
        if self.log:
            smallest, largest = min(finite, default=1.0), max(finite, default=10.0)
            padding = max(largest / smallest, 10.0) ** margin
            low, high = smallest / padding, largest * padding
        else:
            low, largest = min([0.0, *finite]), max([self.min_top, *finite])
            high = largest + margin * (largest - low) if largest > low else 1.0
        low, high = low if self.low is None else self.low, high if self.high is None else self.high
        return Scale(low, high if high > low else low + abs(low or 1.0), self.log)


@dataclass(frozen=True)
class Scale:
    """An axis whose limits are fixed."""

    low: float
    high: float
    log: bool = False

    def to_axis_fraction(self, value: float) -> float:
        """Return the position of a value from 0 to 1, clamped to the limits."""
        value = min(max(value, self.low), self.high)
        if self.log:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / (self.high - self.low)

    def ticks(self, max_count: int = 5) -> list[float]:
        """Return up to about `max_count` round values between the limits."""
        if self.log:
            decades = range(math.floor(math.log10(self.low)), math.ceil(math.log10(self.high)) + 1)
            for steps in ((1, 2, 5), (1, 3), (1,)):
                ticks = [tick for d in decades for step in steps if self.low <= (tick := step * 10.0**d) <= self.high]
                if len(ticks) <= max_count + 1:
                    return ticks
            return ticks[:: math.ceil(len(ticks) / max_count)]
        min_step = (self.high - self.low) / max_count
        decade = 10.0 ** math.floor(math.log10(min_step))
        step = next(size * decade for size in (1, 2, 5, 10) if size * decade >= min_step)
        return [i * step for i in range(math.ceil(self.low / step), math.floor(self.high / step + 1e-9) + 1)]


def format_tick(value: float) -> str:
    """Format a tick label: `0.5`, `200`, `15k`, `2M`."""
    size, letter = next(((size, letter) for size, letter in ((1e6, "M"), (1e3, "k")) if abs(value) >= size), (1, ""))
    return f"{format_number(float(value) / size)}{letter}"
