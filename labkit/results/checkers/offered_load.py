"""Checks of whether the servers kept up with the offered load. If they did, throughput understates their capacity."""

import math
from collections.abc import Sequence

from labkit.results.checkers.host_cpu import compute_average_usage
from labkit.results.schema import SQLSTATE_DROPPED, LoadBlock

MAX_ERROR_SHARE = 0.01  # the highest tolerated share of failed requests
_MIN_SERVED_SHARE = 0.99  # If less than this share of the offered requests is served, they queue up.
_MIN_THINK_SHARE = 0.9  # If users pause for more than this share of their time, the servers are not the bottleneck.


def kept_up_with_rate(responses: float, offered_per_s: float, seconds: float) -> bool:
    """Return whether `responses` reaches about `offered_per_s * seconds`, allowing for random variation."""
    # Allow five standard deviations. For a Poisson count, the standard deviation is the square root of the mean.
    expected = offered_per_s * seconds
    return responses >= _MIN_SERVED_SHARE * expected - 5 * math.sqrt(expected)


def has_too_many_errors(blocks: Sequence[LoadBlock]) -> bool:
    """Return whether so many sent requests failed that these blocks say nothing about the servers' capacity."""
    failed = sum(count for block in blocks for state, count in block.sqlstates.items() if state != SQLSTATE_DROPPED)
    return failed > MAX_ERROR_SHARE * sum(block.requests for block in blocks)


def explain_why_limited_by_offered_load(blocks: Sequence[LoadBlock]) -> str | None:
    """Explain why the offered load, and not the servers, limited the throughput of these blocks; None if it did not.

    In an open loop, the servers must have kept up with both the configured request rate and the requests that actually
    arrived. Both are checked, because in a short block the two can differ widely.

    In a closed loop, users must spend over 90 % of their time pausing between requests (think time), and the machine
    must have spare CPU. Even instant responses would then raise throughput by only 11 %.
    """
    if has_too_many_errors(blocks):
        return None
    rates = [block.offered_per_s for block in blocks if block.offered_per_s is not None]
    if len(rates) == len(blocks):
        return _explain_open_loop_limit(blocks, offered_rate=sum(rates) / len(rates))
    user_counts = [block.vus for block in blocks if block.vus is not None]
    if len(user_counts) == len(blocks):
        return _explain_closed_loop_limit(blocks, users=sum(user_counts) / len(user_counts))
    return None


def _explain_open_loop_limit(blocks: Sequence[LoadBlock], offered_rate: float) -> str | None:
    seconds = sum(block.measured_s for block in blocks)
    responses = sum(block.measured for block in blocks)
    if not kept_up_with_rate(responses, offered_rate, seconds):
        return None
    if not _kept_up_with_arrivals(blocks):
        return None
    if any(block.dropped for block in blocks):
        return None
    return f"{offered_rate:,.0f} requests/s were offered, {responses / seconds:,.0f} were served"


def _explain_closed_loop_limit(blocks: Sequence[LoadBlock], users: float) -> str | None:
    think_s = min(block.think_s for block in blocks)
    if not think_s:
        return None
    max_rate = users / think_s
    served_rate = sum(block.measured for block in blocks) / sum(block.measured_s for block in blocks)
    if served_rate < _MIN_THINK_SHARE * max_rate:
        return None
    if _is_host_saturated(blocks):
        return None
    return (
        f"users with a think time of {think_s:g} s can send at most {max_rate:,.0f} requests/s; "
        f"{served_rate:,.0f}/s were served"
    )


def _is_host_saturated(blocks: Sequence[LoadBlock]) -> bool:
    """Return whether the machine had no spare CPU on average; False if its usage was not measured."""
    usages = [(block.host_cpu, block.measured_s) for block in blocks if block.host_cpu is not None]
    if not usages:
        return False
    return compute_average_usage(usages).is_saturated


def _kept_up_with_arrivals(blocks: Sequence[LoadBlock]) -> bool:
    """Return whether about as many requests completed after the warm-up as arrived in that time.

    The number of arrivals is estimated: all requests × the fraction of the load's duration that came after the warm-up.
    The tolerance is 1 % plus two binomial standard deviations, and at most 10 %.
    """
    arrivals = sum(block.requests for block in blocks)
    share = sum(block.measured_s for block in blocks) / sum((block.to_ns - block.from_ns) / 1e9 for block in blocks)
    expected, deviation = arrivals * share, math.sqrt(arrivals * share * (1 - share))
    return sum(block.measured for block in blocks) >= max(_MIN_SERVED_SHARE * expected - 2 * deviation, 0.9 * expected)
