"""HdrHistogram's compressed V2 encoding, as its interval logs hold it.

The hdrhistogram package needs a C compiler on several supported platforms. Tests compare this module with it.
"""

from __future__ import annotations

import base64
import struct
import zlib

import numpy as np
import numpy.typing as npt

LOWEST_NS, HIGHEST_NS, DIGITS = 1_000, 3_600_000_000_000, 3  # a microsecond to an hour, 0.1 % wide at most
_UNIT_BITS = LOWEST_NS.bit_length() - 1
_SUB_BUCKET_BITS = (2 * 10**DIGITS - 1).bit_length()
_ENCODING_COOKIE, _COMPRESSION_COOKIE = 0x1C849313, 0x1C849314
# Cookie, length of the counts, index offset, significant digits, lowest and highest value, conversion ratio.
_HEADER = struct.Struct(">IIIIQQd")


def encode(latency_ns: npt.NDArray[np.int64]) -> tuple[str, int]:
    """Return the base64 histogram of one or more latencies, and the upper bound of its highest counter."""
    units = latency_ns.clip(LOWEST_NS, HIGHEST_NS) >> _UNIT_BITS
    # Each bucket covers twice the range of the previous one, at half its resolution. frexp gives the bit length.
    buckets = np.maximum(np.frexp(units)[1] - _SUB_BUCKET_BITS, 0)
    indexes, counts = np.unique((buckets << (_SUB_BUCKET_BITS - 1)) + (units >> buckets), return_counts=True)
    payload = bytearray()
    for empty, count in zip((np.diff(indexes, prepend=-1) - 1).tolist(), counts.tolist(), strict=True):
        if empty:  # a run of empty counters is stored as its negated length
            payload += _varint(-empty)
        payload += _varint(count)
    header = _HEADER.pack(_ENCODING_COOKIE, len(payload), 0, DIGITS, LOWEST_NS, HIGHEST_NS, 1.0)
    compressed = zlib.compress(header + payload)
    encoded = base64.b64encode(struct.pack(">II", _COMPRESSION_COOKIE, len(compressed)) + compressed)
    return encoded.decode(), int(units.max() << _UNIT_BITS) | ((1 << (int(buckets.max()) + _UNIT_BITS)) - 1)


def _varint(value: int) -> bytes:
    """Encode an integer of less than 56 bits as ZigZag LEB128."""
    zigzag = (value << 1) ^ (value >> 63)
    *leading, last = (zigzag >> shift & 0x7F for shift in range(0, zigzag.bit_length() or 1, 7))
    return bytes([*(byte | 0x80 for byte in leading), last])
