"""Conversion between PostgreSQL's LSN notation and integers (byte positions in the WAL).

As integers, LSNs can be compared and subtracted, but only within one timeline history.
"""

COMMIT_ORDER_TOLERANCE_S = 1.0
"""Within one WAL history, commit timestamps are assumed to be out of LSN order by less than this."""


def parse_lsn(text: str) -> int:
    """Convert an LSN such as `16/B374D848` to an integer. Raises ValueError if the text is not an LSN."""
    high, low = text.split("/")
    return (int(high, 16) << 32) | int(low, 16)


def format_lsn(lsn: int) -> str:
    """Format an LSN as PostgreSQL does: `16/B374D848`."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"
