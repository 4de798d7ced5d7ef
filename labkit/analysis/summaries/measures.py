"""The values of `KeyFigure.measure` that consist of a name and a unit, such as `p99, ms`."""

_UNITS: dict[str, str] = {}


def _declare(name: str, unit: str) -> str:
    measure = f"{name}, {unit}"
    _UNITS[measure] = unit
    return measure


MEAN = _declare("mean", "ms")
P50 = _declare("p50", "ms")
P99 = _declare("p99", "ms")
COMMIT_P50 = _declare("commit p50", "ms")
FAILOVER_OUTAGE = _declare("failover outage", "ms")
MEDIAN_OUTAGE = _declare("median outage", "s")
MISSED = _declare("missed", "%")


def get_unit(measure: str) -> str:
    """Return the unit that a measure was declared with. Any other measure, such as `requests/s`, is its own unit."""
    return _UNITS.get(measure, measure)
